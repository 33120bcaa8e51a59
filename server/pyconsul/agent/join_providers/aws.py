"""``provider=aws tag_key=K tag_value=V``: finds running EC2 instances by tag.

Other settings are ``region``, ``addr_type`` (``private_v4``, ``public_v4``,
``public_v6``), ``access_key_id``, ``secret_access_key`` and ``endpoint``. Omitted
values come from the usual AWS sources: environment, profile and instance role. This
provider requires boto3, from the ``aws`` extra.
"""

from __future__ import annotations

import asyncio
import importlib
import os
from typing import Any

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    reject_unknown_settings,
)
from pyconsul.lib.extras import install_advice
from pyconsul_client.errors import ClientError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

CALL_S = 15.0
"""The timeout in seconds for looking up the EC2 instances."""
PAGE_SIZE = 1000
"""The maximum page size of DescribeInstances; unpaginated requests can time out."""
METADATA_S = 2.0
METADATA = "http://169.254.169.254"
HEADER = "X-aws-ec2-metadata-token"
ADDRESS_TYPES = ("private_v4", "public_v4", "public_v6")


def validate(settings: Settings) -> None:
    """Raise ``DiscoverError`` if the settings are invalid."""
    reject_unknown_settings(
        "aws",
        settings,
        "region",
        "tag_key",
        "tag_value",
        "addr_type",
        "access_key_id",
        "secret_access_key",
        "session_token",
        "endpoint",
        "service",
    )
    if settings.get("service", "ec2") != "ec2":
        raise DiscoverError("discover-aws: only service=ec2 is supported")
    for name in ("tag_key", "tag_value"):
        if not settings.get(name):
            raise DiscoverError(f"discover-aws: {name} is missing")
    kind = settings.get("addr_type", "private_v4")
    if kind not in ADDRESS_TYPES:
        raise DiscoverError(f"discover-aws: invalid addr_type: {kind}")


async def find(settings: Settings) -> list[str]:
    """Return the addresses of the running EC2 instances that have the configured tag.

    Raises ``DiscoverError``.
    """
    kind = settings.get("addr_type", "private_v4")
    try:
        boto3: Any = importlib.import_module("boto3")
        errors: Any = importlib.import_module("botocore.exceptions")
    except ImportError:
        raise DiscoverError(
            f"discover-aws: boto3 is not installed; {install_advice('aws')}"
        ) from None

    def fetch() -> list[str]:
        from pyconsul_support.outbound import aws_client, aws_session

        session = boto3.session.Session(
            botocore_session=aws_session(),
            aws_access_key_id=settings.get("access_key_id") or None,
            aws_secret_access_key=settings.get("secret_access_key") or None,
            aws_session_token=settings.get("session_token") or None,
            region_name=settings.get("region") or os.environ.get("AWS_REGION") or None,
        )
        # The session's region can come from the profile.
        region = session.region_name or own_region()
        if not region:
            text = "region is missing and could not be found"
            raise DiscoverError(f"discover-aws: {text}")
        client = aws_client(
            session,
            "ec2",
            settings.get("endpoint", ""),
            region_name=region,
            connect_timeout=5,
            read_timeout=10,
            retries={"max_attempts": 1},
        )
        try:
            return _addresses(client, settings, kind)
        finally:
            client.close()

    try:
        async with asyncio.timeout(CALL_S):
            return await asyncio.to_thread(fetch)
    except TimeoutError:
        raise DiscoverError("discover-aws: DescribeInstances timed out") from None
    except (errors.BotoCoreError, errors.ClientError, ValueError) as error:
        raise DiscoverError(
            f"discover-aws: DescribeInstances failed: {error}"
        ) from None


def _addresses(client: Any, settings: Settings, kind: str) -> list[str]:
    filters = [
        {
            "Name": f"tag:{settings['tag_key']}",
            "Values": settings["tag_value"].split(","),
        },
        {"Name": "instance-state-name", "Values": ["running"]},
    ]
    addresses: list[str] = []
    pages = client.get_paginator("describe_instances").paginate(
        Filters=filters, PaginationConfig={"PageSize": PAGE_SIZE}
    )
    for page in pages:
        for reservation in page.get("Reservations", ()):
            for instance in reservation.get("Instances", ()):
                addresses += _of_instance(instance, kind)
    return addresses


def _of_instance(instance: dict[str, Any], kind: str) -> list[str]:
    if kind == "private_v4":
        address = instance.get("PrivateIpAddress")
    elif kind == "public_v4":
        address = instance.get("PublicIpAddress")
    else:
        return [
            str(entry["Ipv6Address"])
            for card in instance.get("NetworkInterfaces", ())
            for entry in card.get("Ipv6Addresses", ())
            if entry.get("Ipv6Address")
        ]
    return [str(address)] if address else []


def own_region(metadata: str = METADATA) -> str:
    """Ask the EC2 metadata service for this instance's region; ``""`` on failure."""
    options = resolve({}, address=metadata)

    def fetch(method: str, target: str, header: str, value: str) -> str:
        status, _, body = request(
            method, target, headers={header: value}, options=options, timeout=METADATA_S
        )
        if status != 200:
            raise ValueError(f"unexpected status {status}")
        return body.decode("ascii").strip()

    try:
        token = fetch("PUT", "/latest/api/token", f"{HEADER}-ttl-seconds", "60")
        return fetch("GET", "/latest/meta-data/placement/region", HEADER, token)
    except ClientError, ValueError:
        return ""
