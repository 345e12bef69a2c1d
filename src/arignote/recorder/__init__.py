"""Record and display a run's timings, events, progress and summary. Does not import torch."""
