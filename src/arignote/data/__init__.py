"""Dataset readers, augmentation and sharding of samples across workers, for `arignote train`."""
