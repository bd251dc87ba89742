"""The namespace from which scripts import the modules of `sagemaker_containers`."""
