"""Unpacks one package of conda-forge, without its dependencies. setup.sh calls it, and supplies the library.

usage: conda.py NAME VERSION DIRECTORY [SHA256]

Without SHA256, it takes the newest build of that version, and verifies it with the checksum in the channel's index.
"""

import asyncio
import sys
import tempfile

from rattler import Client, Gateway, Subdir
from rattler.package_streaming import download_and_extract

# Enough for the index and the largest package on a slow line.
DEADLINE_SECONDS = 900


async def unpack(name, version, directory, sha256=""):
    client, platform = Client.default_client(), Subdir.current()
    with tempfile.TemporaryDirectory() as cache:
        gateway = Gateway(cache_dir=cache, client=client)
        indexes = await gateway.query(["conda-forge"], [platform], [f"{name}=={version}"], recursive=False)
    builds = [build for index in indexes for build in index if not sha256 or build.sha256.hex() == sha256]
    if not builds:
        raise LookupError(f"conda-forge has no {name} {version} for {platform}" + (sha256 and f", SHA-256 {sha256}"))
    build = max(builds, key=lambda build: build.build_number)
    received, _md5 = await download_and_extract(client, build.url, directory)
    if received != build.sha256:
        raise ValueError(f"{build.file_name} has SHA-256 {received.hex()} instead of {build.sha256.hex()}")


asyncio.run(asyncio.wait_for(unpack(*sys.argv[1:]), DEADLINE_SECONDS))
