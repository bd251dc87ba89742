"""The SageMaker SDK asks AWS itself who the caller is, whatever AWS_ENDPOINT_URL says. This module sends these questions to
the cluster. Python loads it at its start: as `sitecustomize` after `cluster env`, and as `cohort_sdk` in a job."""

import importlib.abc
import importlib.machinery
import importlib.util
import os
import sys

MODULE = "botocore.session"


class Finder(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name != MODULE:
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        load = spec.loader.exec_module

        def exec_module(module):
            load(module)
            create = module.Session.create_client

            def create_client(self, service_name, *arguments, **options):
                address = os.environ.get("AWS_ENDPOINT_URL")
                if service_name == "sts" and address and ".amazonaws.com" in str(options.get("endpoint_url")):
                    options["endpoint_url"] = address
                return create(self, service_name, *arguments, **options)

            module.Session.create_client = create_client

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder())

here = os.path.dirname(os.path.abspath(__file__))
if __name__ == "sitecustomize":
    # Python loads only one file of this name. So this one loads the next.
    others = [folder for folder in sys.path if os.path.abspath(folder or ".") != here]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", others)
    if spec and spec.loader:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))
elif not os.path.exists("/etc/xdg/sagemaker/config.yaml"):
    os.environ.setdefault("SAGEMAKER_ADMIN_CONFIG_OVERRIDE", os.path.join(here, "sagemaker.yaml"))
