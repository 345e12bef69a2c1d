"""Average flat vectors across workers with an all-reduce algorithm (route) and a codec."""
