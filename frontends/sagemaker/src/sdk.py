"""The SageMaker SDK asks AWS itself who the caller is, whatever AWS_ENDPOINT_URL says, and reports to AWS how it is used. This
module sends the questions to the cluster, and the reports nowhere. Python loads it at its start: as `sitecustomize` after
`cluster env`, and as `cohort_sdk` in a job."""

import os
import sys

MODULE = "botocore.session"
ROLE = "arn:aws:iam::000000000000:role/cohort"


def endpoint():
    return os.environ.get("AWS_ENDPOINT_URL_STS") or os.environ.get("AWS_ENDPOINT_URL")


def ask_the_cluster(module):
    create = module.Session.create_client

    def create_client(self, service_name, *arguments, **options):
        if service_name == "sts" and endpoint() and ".amazonaws." in str(options.get("endpoint_url")):
            options["endpoint_url"] = endpoint()
        return create(self, service_name, *arguments, **options)

    module.Session.create_client = create_client


def know_the_role(module):
    import functools

    ask = getattr(module, "get_execution_role", None)

    # With the original's name, `@remote` can pickle a function that calls it.
    @functools.wraps(ask)
    def get_execution_role(*arguments, **options):
        # Who gives a program keys for AWS means a role there.
        has_keys = os.environ.get("AWS_SECRET_ACCESS_KEY") or os.environ.get("AWS_PROFILE")
        is_online = os.environ.get("COHORT_OFFLINE", "").strip().lower() in ("", "0", "false", "no", "off")
        if endpoint():
            return ask(*arguments, **options)
        if has_keys and is_online:
            sys.stderr.write("cluster: this program has keys for AWS and no AWS_ENDPOINT_URL, so get_execution_role() asks AWS\n")
            return ask(*arguments, **options)
        sys.stderr.write("cluster: AWS_ENDPOINT_URL is not set, so get_execution_role() asks nobody and returns " + ROLE + "\n")
        return ROLE

    if ask:
        module.get_execution_role = get_execution_role


def send_no_reports(module):
    # `TelemetryOptOut` is lost if a program brings settings of its own.
    for name in ("_send_telemetry", "_send_telemetry_request", "_requests_helper"):
        setattr(module, name, lambda *arguments, **options: None)


# The modules of versions 2 and 3.
CHANGES = {
    MODULE: ask_the_cluster,
    "sagemaker.session": know_the_role,
    "sagemaker_core.helper.session_helper": know_the_role,
    "sagemaker.core.helper.session_helper": know_the_role,
    "sagemaker.telemetry.telemetry_logging": send_no_reports,
    "sagemaker.serve.utils.telemetry_logger": send_no_reports,
    "sagemaker.core.telemetry.telemetry_logging": send_no_reports,
}


class Finder:
    def __init__(self):
        self.searching = set()

    def find_spec(self, name, path, target=None):
        if name not in CHANGES or name in self.searching:
            return None
        import importlib.util

        self.searching.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self.searching.discard(name)
        load = getattr(spec and spec.loader, "exec_module", None)

        def exec_module(module):
            load(module)
            # The loader of an archive is also that of other modules.
            if module.__name__ == name:
                CHANGES[name](module)

        if load:
            spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder())

here = os.path.dirname(os.path.abspath(__file__))
settings = os.path.join(here, "sagemaker.yaml")
if __name__ == "sitecustomize":
    import importlib.machinery
    import importlib.util

    # Python loads only one file of this name. So this one loads the next.
    others = [folder for folder in sys.path if os.path.abspath(folder or ".") != here]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", others)
    if spec and spec.loader:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))
elif os.path.exists(settings) and not os.path.exists("/etc/xdg/sagemaker/config.yaml"):
    os.environ.setdefault("SAGEMAKER_ADMIN_CONFIG_OVERRIDE", settings)
