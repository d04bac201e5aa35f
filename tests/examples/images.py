#!/usr/bin/env python3
"""Makes stand-ins for the images of Docker Hub that examples/ uses, because tests can't reach it.

    images.py CLIENTS DIRECTORY NAME...

Each stand-in has the real program from the packages that scripts/setup.sh has unpacked below CLIENTS, and an entry
point that understands the variables of the official image as far as the examples use them. DIRECTORY becomes an OCI
layout. Its files are also what a registry sends, with DIRECTORY/manifests/NAME as the manifest for each tag.
"""

import hashlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
OCI = "application/vnd.oci.image"
PATH = "PATH=/usr/local/bin:/opt/python/bin:/usr/sbin:/usr/bin:/bin"
USERS = {"root": 0, "www-data": 33, "mysql": 998, "postgres": 999, "nobody": 65534}

# The directory below CLIENTS, and the configuration of the image.
IMAGES = {
    "python": (
        "python-image",
        # An emulated machine loads Django more slowly than gunicorn allows by default.
        {"Env": [PATH, "PYTHONPATH=/opt/python", "PIP_NO_INDEX=1", "GUNICORN_CMD_ARGS=--timeout=600"]},
    ),
    "postgres": ("postgresql", {"Volumes": {"/var/lib/postgresql/data": {}}, "StopSignal": "SIGINT"}),
    "mariadb": ("mariadb", {"Volumes": {"/var/lib/mysql": {}}}),
    "wordpress": (
        "wordpress",
        {"Volumes": {"/var/www/html": {}}, "ExposedPorts": {"80/tcp": {}}, "StopSignal": "SIGWINCH"},
    ),
}


def add_system(name, root, additions):
    """Writes what the scripts of the packages would have made: a shell, users, and the usual names of programs."""
    for directory in ["bin", "etc", "run", "tmp", "usr/bin", "usr/local/bin"]:
        (additions / directory).mkdir(parents=True, exist_ok=True)
    (additions / "tmp").chmod(0o1777)
    busybox = shutil.copy(shutil.which("busybox"), additions / "bin")
    for program in set(subprocess.check_output([busybox, "--list"], text=True).split()) - {"busybox"}:
        (additions / "bin" / program).symlink_to("busybox")
    (additions / "etc/passwd").write_text("".join(f"{user}:x:{id}:{id}::/:/bin/sh\n" for user, id in USERS.items()))
    (additions / "etc/group").write_text("".join(f"{user}:x:{id}:\n" for user, id in USERS.items()))
    for program in root.glob("usr/lib/postgresql/*/bin/*"):
        (additions / "usr/local/bin" / program.name).symlink_to(Path("/") / program.relative_to(root))
    if name == "python":
        (additions / "usr/local/bin/python").symlink_to("/usr/bin/python3")
        # pip has written the path of this machine's interpreter into the scripts.
        (additions / "opt/python/bin").mkdir(parents=True)
        for script in root.glob("opt/python/bin/*"):
            copy = additions / script.relative_to(root)
            copy.write_text("#!/usr/bin/python3\n" + script.read_text().partition("\n")[2])
            copy.chmod(0o755)
    else:
        shutil.copytree(HERE / name, additions, dirs_exist_ok=True)


def store(layout, media_type, content):
    digest = hashlib.sha256(content).hexdigest()
    (layout / "blobs/sha256" / digest).write_bytes(content)
    return {"mediaType": f"{OCI}.{media_type}", "digest": f"sha256:{digest}", "size": len(content)}


def make(name, clients, layout):
    client, settings = IMAGES[name]
    root = clients / client / "root"
    with tempfile.TemporaryDirectory() as temporary:
        additions = Path(temporary, "root")
        add_system(name, root, additions)
        archives = [subprocess.check_output(["tar", "-c", "-C", files, "."]) for files in [root, additions]]
    layers = [store(layout, "layer.v1.tar+gzip", subprocess.check_output(["gzip", "-1n"], input=it)) for it in archives]
    start = {} if name == "python" else {"Entrypoint": ["/bin/sh", "/start"]}
    configuration = {
        "os": "linux",
        "architecture": subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip(),
        "config": {"Env": [PATH], **start, **settings},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(it).hexdigest()}" for it in archives]},
    }
    config = store(layout, "config.v1+json", json.dumps(configuration).encode())
    manifest = {"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json", "config": config, "layers": layers}
    (layout / "manifests" / name).write_text(json.dumps(manifest))
    # The tag is the one that the examples use.
    files = "\n".join(file.read_text() for file in HERE.glob("../../examples/*/*") if file.is_file())
    tagged = re.search(rf"(?:FROM|image:) ({name}:\S+)", files)[1]
    names = {"io.containerd.image.name": f"docker.io/library/{tagged}"}
    return {**store(layout, "manifest.v1+json", json.dumps(manifest).encode()), "annotations": names}


def main(clients, layout, *names):
    for directory in ["blobs/sha256", "manifests"]:
        Path(layout, directory).mkdir(parents=True, exist_ok=True)
    manifests = [make(name, Path(clients), Path(layout)) for name in names]
    Path(layout, "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": manifests}))
    Path(layout, "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')


main(*sys.argv[1:])
