"""`sagemaker_training` imports its C extension by this name, but only uses it to start MPI."""
