"""Embeds Label Studio with a single project. Its in-memory database is rebuilt from the saved answers."""

from __future__ import annotations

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
from typing import TYPE_CHECKING, Any

from ..answers import AnswerLog, Responses
from ..task import Task
from . import forms, media

if TYPE_CHECKING:
    from django.http import HttpRequest

# How long an item stays reserved for the labeler who opened it.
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
# Middleware for analytics, token authentication and cross-origin requests.
DISABLED_MIDDLEWARE = ("ContextLog", "XApiKey", "JWTAuthentication", "Cors")
USER_KEY = "cohort.user"
EXTRA_HEAD_HTML = Path(__file__).with_name("head.html").read_bytes()
# Each restart (generation) uses a fresh ID range, so an answer from a stale page cannot be applied to another item.
IDS_PER_GENERATION = 1_000_000


def as_person(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Django middleware that adopts the cluster-authenticated user and hides other users' answers."""

    def middleware(request: HttpRequest) -> Any:
        request.user = user = request.META[USER_KEY]
        response = get_response(request)

        if response.status_code == 200 and re.fullmatch(r"/api/tasks/\d+/?", request.path_info):
            task = json.loads(response.content)
            user_annotations = [
                it for it in task["annotations"] if it["completed_by"]["id"] == user.id
            ]
            visible_fields = {
                name: task[name] for name in ("id", "inner_id", "data", "project", "drafts")
            }
            response.content = json.dumps(visible_fields | {"annotations": user_annotations})
        elif response.status_code == 200 and request.path_info.startswith("/projects/"):
            response.content = response.content.replace(b"</head>", EXTRA_HEAD_HTML + b"</head>", 1)
        else:
            return response

        response["Content-Length"] = len(response.content)
        return response

    return middleware


def configure_django(prefix: str, folder: str) -> None:
    overrides = SETTINGS | {"BASE_DATA_DIR": folder, "SECRET_KEY": secrets.token_hex()}
    os.environ.update({f"LABEL_STUDIO_{name}": value for name, value in overrides.items()})
    os.environ["DJANGO_SETTINGS_MODULE"] = "label_studio.core.settings.label_studio"
    os.environ["LOG_LEVEL"] = "ERROR"

    # Label Studio's apps import each other as top-level packages.
    package = importlib.util.find_spec("label_studio")
    sys.path[:0] = package and package.submodule_search_locations or []
    logging.basicConfig(level=logging.ERROR)
    warnings.filterwarnings("ignore", module="django|rest_framework")

    import django
    from django.apps import apps
    from django.conf import settings
    from django.db import connection

    middleware = [
        it for it in settings.MIDDLEWARE if not any(part in it for part in DISABLED_MIDDLEWARE)
    ]
    insert_at = middleware.index("django.contrib.auth.middleware.AuthenticationMiddleware") + 1
    settings.MIDDLEWARE = [
        *middleware[:insert_at],
        f"{__name__}.as_person",
        *middleware[insert_at:],
    ]
    settings.FORCE_SCRIPT_NAME = prefix
    django.setup()

    # Label Studio logs an empty queue as an error, so filter that out.
    logging.disable(logging.WARNING)
    for handler in logging.getLogger().handlers:
        handler.addFilter(lambda it: not it.exc_info or "NotFound" not in str(it.exc_info[0]))

    # Importing the URLs registers all models. Create their tables directly, since migrating takes a minute.
    importlib.import_module(settings.ROOT_URLCONF)
    with connection.schema_editor() as schema:
        for model in apps.get_models():
            if model._meta.can_migrate(connection):
                schema.create_model(model)


class EmbeddedStudio:
    """Serializes access to Label Studio, so that no item is given to too many labelers."""

    def __init__(self, task: Task, answers: AnswerLog, prefix: str, generation: int) -> None:
        self.task = task
        self.answers = answers
        self.prefix = prefix
        self.lock = threading.Lock()
        self.first_id = (generation - 1) * IDS_PER_GENERATION + 1
        # Maps Label Studio task IDs to item indexes.
        self.item_by_task_id: dict[int, int] = {}
        self.users: dict[str, Any] = {}
        # Set once the job has enough labels, so that no more items are handed out.
        self.is_closed = False
        # The labeler who sent the current request.
        self.person = ""

        with tempfile.TemporaryDirectory() as folder:
            configure_django(prefix, folder)

        from data_manager.models import View
        from django.core.handlers.wsgi import WSGIHandler
        from django.db import connection
        from django.db.models.signals import pre_delete, pre_save
        from organizations.models import Organization
        from projects.models import Project
        from tasks.models import Annotation, AnnotationDraft
        from users.models import User

        # Start annotation and draft IDs in this generation's range too.
        with connection.cursor() as cursor:
            for table in Annotation._meta.db_table, AnnotationDraft._meta.db_table:
                cursor.execute(
                    "INSERT INTO sqlite_sequence VALUES (%s, %s)", [table, self.first_id]
                )

        owner = User.objects.create(email="cluster", username="cluster")
        self.organization = Organization.create_organization(created_by=owner, title="Cohort")
        self.project = Project.objects.create(
            title=task.name.ljust(3)[:50],
            label_config=forms.labeling_config(task),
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
            # Sanitize the name, because Label Studio's pages embed it in scripts.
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
        """Appends the items that are not yet queued."""
        from tasks.models import Annotation
        from tasks.models import Task as Row

        with self.lock:
            offered_items = set(self.item_by_task_id.values())
            rows = []
            previous_annotations = []
            for index in (index for index in indexes if index not in offered_items):
                text = self.answers.items[index].text
                task_id = self.first_id + len(self.item_by_task_id)
                self.item_by_task_id[task_id] = index
                data = {"item": f"{self.prefix}/items/{task_id}" if text is None else text}
                task_fields = {
                    "project": self.project,
                    "overlap": self.task.people,
                    "inner_id": index + 1,
                }
                rows.append(Row(id=task_id, data=data, **task_fields))

                # Empty annotations suffice: Label Studio only needs to know who has seen the item.
                for person in responses.get(index, {}):
                    annotation_fields = {"project": self.project, "completed_by": self.user(person)}
                    previous_annotations.append(
                        Annotation(
                            task_id=task_id, result=[], was_cancelled=True, **annotation_fields
                        )
                    )

            Row.objects.bulk_create(rows, batch_size=500)
            Annotation.objects.bulk_create(previous_annotations, batch_size=500)

    def item_index_for(self, annotation: Any) -> int:
        from rest_framework.exceptions import PermissionDenied

        if annotation.completed_by_id != self.users[self.person].id:
            raise PermissionDenied("This answer belongs to another person.")
        return self.item_by_task_id[int(annotation.task_id)]

    def save(self, instance: Any, **_: Any) -> None:
        """Persists an answer before Label Studio confirms it to the labeler."""
        from rest_framework.exceptions import ParseError
        from tasks.models import Annotation

        item = self.answers.items[self.item_index_for(instance)]
        value = None
        same_task_and_user = {
            "task_id": instance.task_id,
            "completed_by_id": instance.completed_by_id,
        }
        # A labeler may have the same item open in two tabs.
        if instance._state.adding and Annotation.objects.filter(**same_task_and_user).exists():
            raise ParseError("You have already answered this item. Reload this page.")

        if not instance.was_cancelled:
            try:
                has_boxes = self.task.kind == "image-boxes"
                size = media.image_size(item.path) if item.path and has_boxes else (0, 0)
                value = forms.parse_results(self.task, item, instance.result, size)
            except (ValueError, OSError) as error:
                raise ParseError(str(error)) from None

        self.answers.put(item.index, self.person, value)

    def withdraw(self, instance: Any, **_: Any) -> None:
        self.answers.withdraw(self.item_index_for(instance), self.person)

    def respond(
        self, person: str, request: dict[str, Any], start_response: Callable[..., object]
    ) -> Any:
        from django.conf import settings

        with self.lock:
            # Label Studio's pages need an absolute URL, and each labeler may use a different host name.
            scheme = "https" if request.get("HTTP_X_FORWARDED_PROTO") == "https" else "http"
            settings.HOSTNAME = f"{scheme}://{request.get('HTTP_HOST')}{self.prefix}"
            settings.FRONTEND_HOSTNAME = settings.HOSTNAME
            self.person = person
            return self.handler(request | {USER_KEY: self.user(person)}, start_response)
