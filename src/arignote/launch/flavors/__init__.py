"""Command-line builders and error parsers for the Open MPI, MPICH and Slurm launchers."""
