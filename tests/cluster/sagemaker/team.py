"""Turns roles on: ada is an administrator, ann a member of the project `vision`, bob its viewer, and eve a member of `speech`."""

import boto3
from botocore.config import Config
from support import cluster

for line in [
    "project add vision",
    "project add speech",
    "user add ada --administrator",
    "user add ann --role vision=member",
    "user add bob --role vision=viewer",
    "user add eve --role speech=member",
    "roles on",
]:
    cluster(*line.split())


def session(user, *options):
    key, secret = cluster("key", "create", "--user", user, *options)[-1]["key"].split(".")
    return boto3.Session(key, secret)


def client(session, service):
    return session.client(service, config=Config(retries={"total_max_attempts": 1}))


ada, ann, bob, eve = map(session, ("ada", "ann", "bob", "eve"))
client(ann, "s3").create_bucket(Bucket="images")
