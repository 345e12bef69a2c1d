"""Validated run settings, merged from defaults, the model, a TOML file and the command line."""
