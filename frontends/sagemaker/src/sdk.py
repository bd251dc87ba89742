"""The SageMaker SDK asks AWS itself who the caller is, whatever AWS_ENDPOINT_URL says, and reports to AWS how it is used. This
module sends the questions to the cluster, and the reports nowhere. Python loads it at its start: as `sitecustomize` in a job
and after `cluster env`, and as `cohort_sdk` in an environment that takes the place of an image of AWS.

It also leads MLflow from the ARN of a tracking server to the cluster.

In a job, it also lets the program import the worker's package as `cohort`, and starts `cluster run --recover`
and warm restarts. After `cluster env`, it lets Python import the package that this command has unpacked.

Every Python of the user gets it, even Python 2. So it needs no newer syntax, and imports little."""

import os
import sys

ROLE = "arn:aws:iam::000000000000:role/cohort"
HERE = os.path.dirname(os.path.abspath(__file__))
SETTINGS = os.path.join(HERE, "sagemaker.yaml")
# A worker puts `local_rank.py` beside this file.
LOCAL_RANK = "cohort_local_rank"
IS_OF_WORKER = os.path.exists(os.path.join(HERE, LOCAL_RANK + ".py"))
# Another file beside this one names the folder with the worker's package.
PACKAGE = os.path.join(HERE, "cohort_package")
PACKAGE_NAMES = ("cohort", "_cohort") if IS_OF_WORKER else ()
# `cluster env` names the folder with its package in this file.
USER_PACKAGE = os.path.join(HERE, "cohort_user_package")


def endpoint():
    address = os.environ.get("AWS_ENDPOINT_URL", "")
    return "" if ".amazonaws." in address else address


def is_from_sdk(frame):
    package = frame.f_globals.get("__name__", "").partition(".")[0] if frame else ""
    is_between = package in ("boto3", "botocore", "cohort_sdk", "sitecustomize")
    return is_from_sdk(frame.f_back) if is_between else package in ("sagemaker", "sagemaker_core")


def ask_the_cluster(module):
    create = module.Session.create_client

    def create_client(self, service_name, *arguments, **options):
        if service_name == "sts" and endpoint() and ".amazonaws." in str(options.get("endpoint_url")):
            # A job that names AWS itself means it.
            if not IS_OF_WORKER or is_from_sdk(sys._getframe()):
                options["endpoint_url"] = endpoint()
        return create(self, service_name, *arguments, **options)

    module.Session.create_client = create_client


def know_the_role(module):
    import functools

    if not hasattr(module, "get_execution_role"):
        return

    # With the original's name, `@remote` can pickle a function that calls it.
    @functools.wraps(module.get_execution_role)
    def get_execution_role(*arguments, **options):
        # The cluster has only this role. To ask for it, the SDK would need a region and keys, and would look for these at AWS.
        if not endpoint():
            sys.stderr.write(
                "cluster: get_execution_role() asks nobody and returns the cluster's role, " + ROLE + "; "
                "for a role at AWS, name it, or call Session().get_caller_identity_arn()\n"
            )
        return ROLE

    module.get_execution_role = get_execution_role


def send_no_reports(module):
    # `TelemetryOptOut` is lost if a program brings settings of its own.
    for name in ("_send_telemetry", "_send_telemetry_request", "_requests_helper"):
        setattr(module, name, lambda *arguments, **options: None)


def allow_our_settings(module):
    # Older versions refuse the whole file of settings if they do not know a key.
    known = getattr(module, "SAGEMAKER_PYTHON_SDK_CONFIG_SCHEMA", {})
    for key in ("SageMaker", "PythonSDK", "Modules"):
        known = known.setdefault("properties", {}).setdefault(key, {})
    for key in ("Session", "TelemetryOptOut"):
        known.setdefault("properties", {}).setdefault(key, {})


def tracking_url(uri):
    """The address of the cluster's MLflow, if this is the ARN of one of its tracking servers."""
    is_own = str(uri).startswith("arn:") and ":000000000000:mlflow-tracking-server/" in uri
    return is_own and (os.environ.get("COHORT_MLFLOW_URL") or endpoint())


def track_in_the_cluster(module):
    # The plugin would sign with AWS's keys, which do not tell a job's processes apart. MLflow's token does.
    ask_aws = getattr(module, "get_host_creds", None)

    def get_host_creds(store_uri):
        from mlflow.utils.credentials import get_default_host_creds

        url = tracking_url(store_uri)
        return get_default_host_creds(url) if url else ask_aws(store_uri)

    if ask_aws:
        module.get_host_creds = get_host_creds


def find_artifacts(module):
    # MLflow sends files through its server only if the tracking URI is a URL.
    repository = getattr(module, "MlflowArtifactsRepository", None)
    resolve = getattr(repository, "resolve_uri", None)

    def resolve_uri(artifact_uri, tracking_uri):
        return resolve(artifact_uri, tracking_url(tracking_uri) or tracking_uri)

    if resolve:
        repository.resolve_uri = staticmethod(resolve_uri)


def forward_no_metrics(module):
    # With MLflow's address, `fit` waits for a job without a network and copies it to a run. Here the job is a run already.
    class System(object):
        def __getattr__(self, name):
            if name == "environ" and endpoint() and os.environ.get("MLFLOW_TRACKING_URI") == endpoint():
                return dict(os.environ, MLFLOW_TRACKING_URI="")
            return getattr(os, name)

    module.os = System()


# The modules of versions 2 and 3.
CHANGES = {
    "sagemaker.estimator": forward_no_metrics,
    "mlflow.store.artifact.mlflow_artifacts_repo": find_artifacts,
    "sagemaker_mlflow.mlflow_sagemaker_store": track_in_the_cluster,
    "sagemaker_mlflow.mlflow_sagemaker_registry_store": track_in_the_cluster,
    "sagemaker_mlflow.mlflow_sagemaker_workspace_store": track_in_the_cluster,
    "botocore.session": ask_the_cluster,
    "sagemaker.config.config_schema": allow_our_settings,
    "sagemaker.session": know_the_role,
    "sagemaker_core.helper.session_helper": know_the_role,
    "sagemaker.core.helper.session_helper": know_the_role,
    "sagemaker.telemetry.telemetry_logging": send_no_reports,
    "sagemaker.serve.utils.telemetry_logger": send_no_reports,
    "sagemaker.core.telemetry.telemetry_logging": send_no_reports,
}


def notice_saves(module):
    __import__("_cohort.warm.progress").warm.progress.watch(module)


def stay_on_the_path(module):
    # SageMaker's toolkit replaces the script's PYTHONPATH with its own `sys.path`.
    sys.path.insert(0, HERE)


def let_jax_exit(module):
    __import__("_cohort.warm.jax_exit").warm.jax_exit.adapt(module)


if IS_OF_WORKER and "COHORT_RANK_SOCKET" in os.environ and os.path.exists(PACKAGE) and sys.version_info >= (3, 10):
    for saver in (
        "torch.serialization",
        "torch.distributed.checkpoint.filesystem",
        "safetensors.torch",
        "lightning.fabric.utilities.cloud_io",
        "lightning_fabric.utilities.cloud_io",
    ):
        CHANGES[saver] = notice_saves
    CHANGES["jax._src.distributed"] = let_jax_exit
    CHANGES["sagemaker_training.environment"] = stay_on_the_path


def start_warm(order):
    try:
        if sys.version_info >= (3, 10):
            __import__("_cohort.warm").warm.start(order)
        elif order.startswith("serve"):
            os._exit(1)
    except BaseException as error:
        # The process that imports in advance has the program's command line, but must never run it.
        if order.startswith("serve"):
            os._exit(1)
        if not isinstance(error, ImportError):
            raise


def find_package(name):
    import importlib.util

    try:
        with open(PACKAGE, "rb") as file:
            folder = os.fsdecode(file.read())
    except OSError:
        return None
    return importlib.util.spec_from_file_location(name, os.path.join(folder, "_cohort", "__init__.py"))


def explain_hidden_package(spec):
    """The user has a `cohort`, too. Python would only say that it has no `torch`."""
    show = sys.excepthook
    place = spec.origin if spec.has_location else ", ".join(spec.submodule_search_locations or ())

    def excepthook(kind, error, traceback):
        show(kind, error, traceback)
        if isinstance(error, ImportError) and error.name == "cohort.torch":
            sys.stderr.write("cluster: `" + place + "` hides Cohort's package `cohort`; rename or uninstall it\n")

    sys.excepthook = excepthook


class Finder:
    def __init__(self):
        self.searching = set()

    def find_spec(self, name, path, target=None):
        if name not in CHANGES and name not in PACKAGE_NAMES or name in self.searching:
            return None
        import importlib.util

        self.searching.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self.searching.discard(name)
        if name in PACKAGE_NAMES:
            # Ours comes last, even after a folder without `__init__.py`. At the end of `sys.path` it would not.
            if spec and name == "cohort":
                explain_hidden_package(spec)
            return spec or find_package(name)
        load = getattr(spec and spec.loader, "exec_module", None)

        def exec_module(module):
            load(module)
            # The loader of an archive is also that of other modules.
            if module.__name__ == name:
                CHANGES[name](module)

        if load:
            spec.loader.exec_module = exec_module
        return spec


class UserPackageFinder:
    """Finds the package of `cluster env`, if Python has no other `cohort`, such as that of the wheel."""

    def __init__(self):
        self.is_searching = False

    def find_spec(self, name, path, target=None):
        if name != "cohort" or self.is_searching or is_in_job():
            return None
        import importlib.machinery
        import importlib.util

        self.is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self.is_searching = False
        if spec and not is_plain_folder(spec):
            return spec

        try:
            with open(USER_PACKAGE, "rb") as file:
                folder = os.fsdecode(file.read())
        except OSError:
            return spec
        return importlib.machinery.PathFinder.find_spec(name, [folder]) or spec


def is_in_job():
    """A job can inherit a shell's PYTHONPATH, but must get the package of its worker."""
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return any(os.path.exists(os.path.join(folder, "cohort_package")) for folder in folders)


def is_plain_folder(spec):
    """Python takes any folder named `cohort` for a package, even a clone of the repository."""
    import glob

    folders = spec.submodule_search_locations
    if spec.has_location or not folders:
        return False
    return not any(glob.glob(os.path.join(glob.escape(folder), "*.py")) for folder in folders)


def load_next():
    """Python loads only one `sitecustomize`, and the user or the distribution may have one."""
    sys.path[:] = [folder for folder in sys.path if os.path.abspath(folder) != HERE]
    own = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if getattr(error, "name", __name__) != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if sys.version_info >= (3, 4):
    sys.meta_path.insert(0, Finder())
    if os.path.exists(USER_PACKAGE):
        sys.meta_path.insert(0, UserPackageFinder())
    if IS_OF_WORKER and "COHORT_UNLAUNCHED" in os.environ:
        __import__(LOCAL_RANK)

if IS_OF_WORKER and os.environ.get("COHORT_RECOVER", "") not in ("", "0"):
    if sys.version_info >= (3, 10):
        __import__("_cohort.recover").recover.install()
    else:
        sys.stderr.write("cluster: --recover has no effect on Python %d.%d; use 3.10 or later\n" % sys.version_info[:2])

if IS_OF_WORKER and "COHORT_WARM" in os.environ:
    start_warm(os.environ.pop("COHORT_WARM"))

if __name__ == "sitecustomize":
    load_next()
elif os.path.exists(SETTINGS) and not os.path.exists("/etc/xdg/sagemaker/config.yaml"):
    os.environ.setdefault("SAGEMAKER_ADMIN_CONFIG_OVERRIDE", SETTINGS)
