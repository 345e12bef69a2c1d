"""Faster optimizer steps: ZeRO-style sharding, and fused CPU kernels for SGD, Adam and AdamW."""
