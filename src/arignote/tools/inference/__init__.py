"""Evaluate, run inference with and export a trained model, in a single process without MPI."""
