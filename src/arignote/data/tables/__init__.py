"""Readers for tabular image and text datasets, used by the `hf:` and `parquet:` data sources."""
