"""The name under which scripts import the modules of `sagemaker_containers`."""
