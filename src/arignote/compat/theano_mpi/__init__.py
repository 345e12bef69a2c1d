"""Start training runs with Theano-MPI's Python API or its session.cfg files."""
