"""Fetches packages of conda-forge. setup.sh calls it, and supplies the library.

usage: conda.py unpack NAME VERSION DIRECTORY [SHA256]    one package, without its dependencies
       conda.py install NAME MAJOR_VERSION DIRECTORY      its newest release, with its dependencies

Without SHA256, it takes the newest build of that version, and verifies it with the checksum in the channel's index.
"""

import asyncio
import os
import sys
import tempfile

import rattler
from rattler import Client, Gateway, Subdir, VirtualPackage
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


async def install(name, major_version, directory):
    with tempfile.TemporaryDirectory() as cache:
        gateway, machine = Gateway(cache_dir=cache), VirtualPackage.detect()
        wanted = [f"{name} {major_version}.*"]
        builds = await rattler.solve(["conda-forge"], wanted, gateway=gateway, virtual_packages=machine)
        await rattler.install(builds, os.path.abspath(directory), cache_dir=cache, show_progress=False)


command = {"unpack": unpack, "install": install}[sys.argv[1]]
asyncio.run(asyncio.wait_for(command(*sys.argv[2:]), DEADLINE_SECONDS))
