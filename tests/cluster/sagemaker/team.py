"""Creates test users and enables access control when imported.

ada is an administrator. In project `vision`, ann is a member and bob a viewer. eve is a member of `speech`.
"""

import boto3
from botocore.config import Config
from support import cluster

for line in [
    "project add vision",
    "project add speech",
    "user add ada --administrator",
    "user add ann --role vision=member --without-roles",
    "user add bob --role vision=viewer",
    "user add eve --role speech=member",
    "roles on --strict=false",
]:
    cluster(*line.split())


def create_session(user, *options):
    key_id, secret = cluster("key", "create", "--user", user, *options)[-1]["key"].split(".")
    return boto3.Session(key_id, secret)


def create_client(session, service):
    return session.client(service, config=Config(retries={"total_max_attempts": 1}))


ada, ann, bob, eve = map(create_session, ("ada", "ann", "bob", "eve"))
create_client(ann, "s3").create_bucket(Bucket="images")
