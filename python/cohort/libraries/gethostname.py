"""A stub for the C extension that `sagemaker_training` imports but uses only to start MPI."""
