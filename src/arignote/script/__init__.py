"""The API for custom training loops: `arignote.attach`, checkpoints and simple collectives."""
