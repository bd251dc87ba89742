"""Label Studio with one project. Its database is in memory: the saved answers fill it at each start."""

import importlib.util
import json
import logging
import os
import re
import secrets
import sys
import tempfile
import threading
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ..answers import Answers, Responses
from ..task import Task
from . import forms, media

# Nobody else gets an item for so long after a person has opened it.
LOCK_SECONDS = 600
SETTINGS = {
    "COLLECT_ANALYTICS": "false",
    "LATEST_VERSION_CHECK": "false",
    "SENTRY_DSN": "",
    "FRONTEND_SENTRY_DSN": "",
    "FEATURE_FLAGS_OFFLINE": "true",
    "GOOGLE_LOGGING_ENABLED": "false",
    "LOCAL_FILES_SERVING_ENABLED": "false",
    "INACTIVITY_SESSION_TIMEOUT_ENABLED": "0",
    "ENABLE_CSP": "false",
    "DEBUG": "false",
    "CI": "false",
    "HOST": "",
    "STORAGE_TYPE": "",
    "DJANGO_DB": "sqlite",
    "DATABASE_NAME": "file:labels?mode=memory&cache=shared",
    "TASK_LOCK_TTL": str(LOCK_SECONDS),
}
# Analytics, tokens and other origins.
UNWANTED = ("ContextLog", "XApiKey", "JWTAuthentication", "Cors")
USER = "cohort.user"
HEAD = Path(__file__).with_name("head.html").read_bytes()
# Each start has ids of its own, so an answer from a page that has stayed open cannot reach another item.
IDS_PER_START = 1_000_000


def as_person(respond: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Django's middleware. The cluster has said who sends a request. They see only their own answers."""

    def answer(request: Any) -> Any:
        request.user = user = request.META[USER]
        response = respond(request)
        if response.status_code == 200 and re.fullmatch(r"/api/tasks/\d+/?", request.path_info):
            task = json.loads(response.content)
            own = [it for it in task["annotations"] if it["completed_by"]["id"] == user.id]
            shown = {name: task[name] for name in ("id", "inner_id", "data", "project", "drafts")}
            response.content = json.dumps(shown | {"annotations": own})
        elif response.status_code == 200 and request.path_info.startswith("/projects/"):
            response.content = response.content.replace(b"</head>", HEAD + b"</head>", 1)
        else:
            return response
        response["Content-Length"] = len(response.content)
        return response

    return answer


def configure(prefix: str, folder: str) -> None:
    chosen = SETTINGS | {"BASE_DATA_DIR": folder, "SECRET_KEY": secrets.token_hex()}
    os.environ.update({f"LABEL_STUDIO_{name}": value for name, value in chosen.items()})
    os.environ["DJANGO_SETTINGS_MODULE"] = "label_studio.core.settings.label_studio"
    os.environ["LOG_LEVEL"] = "ERROR"
    # Its parts import each other by their short names.
    package = importlib.util.find_spec("label_studio")
    sys.path[:0] = package and package.submodule_search_locations or []
    logging.basicConfig(level=logging.ERROR)
    warnings.filterwarnings("ignore", module="django|rest_framework")

    import django
    from django.apps import apps
    from django.conf import settings
    from django.db import connection

    layers = [it for it in settings.MIDDLEWARE if not any(part in it for part in UNWANTED)]
    after = layers.index("django.contrib.auth.middleware.AuthenticationMiddleware") + 1
    settings.MIDDLEWARE = [*layers[:after], f"{__name__}.as_person", *layers[after:]]
    settings.FORCE_SCRIPT_NAME = prefix
    django.setup()
    # An empty queue is no error.
    logging.disable(logging.WARNING)
    for handler in logging.getLogger().handlers:
        handler.addFilter(lambda it: not it.exc_info or "NotFound" not in str(it.exc_info[0]))
    # Only now are all models known. Its migrations would take a minute to make the same tables.
    importlib.import_module(settings.ROOT_URLCONF)
    with connection.schema_editor() as schema:
        for model in apps.get_models():
            if model._meta.can_migrate(connection):
                schema.create_model(model)


class Studio:
    """One thread at a time uses Label Studio, so no item goes to too many people."""

    def __init__(self, task: Task, answers: Answers, prefix: str, generation: int) -> None:
        self.task, self.answers, self.prefix = task, answers, prefix
        self.lock = threading.Lock()
        self.first_id = (generation - 1) * IDS_PER_START + 1
        # The items by the ids of their tasks.
        self.offered: dict[int, int] = {}
        self.users: dict[str, Any] = {}
        # The job has enough labels, so nobody gets another item.
        self.is_closed = False
        # Who sends the present request.
        self.person = ""
        with tempfile.TemporaryDirectory() as folder:
            configure(prefix, folder)

        from data_manager.models import View
        from django.core.handlers.wsgi import WSGIHandler
        from django.db import connection
        from django.db.models.signals import pre_delete, pre_save
        from organizations.models import Organization
        from projects.models import Project
        from tasks.models import Annotation, AnnotationDraft
        from users.models import User

        with connection.cursor() as cursor:
            for table in Annotation._meta.db_table, AnnotationDraft._meta.db_table:
                cursor.execute(
                    "INSERT INTO sqlite_sequence VALUES (%s, %s)", [table, self.first_id]
                )
        owner = User.objects.create(email="cluster", username="cluster")
        self.organization = Organization.create_organization(created_by=owner, title="Cohort")
        self.project = Project.objects.create(
            title=task.name.ljust(3)[:50],
            label_config=forms.form(task),
            organization=self.organization,
            created_by=owner,
            maximum_annotations=task.people,
            skip_queue=Project.SkipQueue.IGNORE_SKIPPED,
            sampling=Project.SEQUENCE,
            is_published=True,
        )
        View.objects.create(project=self.project, user=owner, data={"title": "Items"})
        pre_save.connect(self.save, sender=Annotation)
        pre_delete.connect(self.withdraw, sender=Annotation)
        self.handler = WSGIHandler()

    def user(self, person: str) -> Any:
        from users.models import User

        if person not in self.users:
            # Its pages put these into scripts.
            name = re.sub(r"[^\w.@-]", " ", person)[:100]
            self.users[person] = user = User.objects.create(
                email=f"{name} ({len(self.users) + 1})",
                username=name,
                first_name=name,
                active_organization=self.organization,
                allow_newsletters=False,
            )
            self.organization.add_user(user)
        return self.users[person]

    def offer(self, indexes: Sequence[int], responses: Responses) -> None:
        """Adds the items that it lacks to the end of the queue."""
        from tasks.models import Annotation
        from tasks.models import Task as Row

        with self.lock:
            known, rows, earlier = set(self.offered.values()), [], []
            for index in (index for index in indexes if index not in known):
                text, number = self.answers.items[index].text, self.first_id + len(self.offered)
                self.offered[number] = index
                data = {"item": f"{self.prefix}/items/{number}" if text is None else text}
                own = {"project": self.project, "overlap": self.task.people, "inner_id": index + 1}
                rows.append(Row(id=number, data=data, **own))
                # It only needs to know who has had the item.
                for person in responses.get(index, {}):
                    by = {"project": self.project, "completed_by": self.user(person)}
                    earlier.append(Annotation(task_id=number, result=[], was_cancelled=True, **by))
            Row.objects.bulk_create(rows, batch_size=500)
            Annotation.objects.bulk_create(earlier, batch_size=500)

    def item_of(self, annotation: Any) -> int:
        from rest_framework.exceptions import PermissionDenied

        if annotation.completed_by_id != self.users[self.person].id:
            raise PermissionDenied("This is the answer of another person.")
        return self.offered[int(annotation.task_id)]

    def save(self, instance: Any, **_: Any) -> None:
        """The answer is in a file before the person is told that it is saved."""
        from rest_framework.exceptions import ParseError
        from tasks.models import Annotation

        item, value = self.answers.items[self.item_of(instance)], None
        own = {"task_id": instance.task_id, "completed_by_id": instance.completed_by_id}
        # Two tabs of one person show the same item.
        if instance._state.adding and Annotation.objects.filter(**own).exists():
            raise ParseError("You have answered this item already. Load this page again.")
        if not instance.was_cancelled:
            try:
                has_boxes = self.task.kind == "image-boxes"
                size = media.size(item.path) if item.path and has_boxes else (0, 0)
                value = forms.value_of(self.task, item, instance.result, size)
            except (ValueError, OSError) as error:
                raise ParseError(str(error)) from None
        self.answers.put(item.index, self.person, value)

    def withdraw(self, instance: Any, **_: Any) -> None:
        self.answers.withdraw(self.item_of(instance), self.person)

    def respond(self, person: str, request: dict[str, Any], start: Any) -> Any:
        from django.conf import settings

        with self.lock:
            # Its pages need their whole address, and each person may come by another one.
            scheme = "https" if request.get("HTTP_X_FORWARDED_PROTO") == "https" else "http"
            settings.HOSTNAME = f"{scheme}://{request.get('HTTP_HOST')}{self.prefix}"
            settings.FRONTEND_HOSTNAME = settings.HOSTNAME
            self.person = person
            return self.handler(request | {USER: self.user(person)}, start)
