"""Containers of another node, through the SDK and at a terminal, with a manager as the only address.

The last argument says whether that node, n3, is "up" or "away".
"""

import io
import os
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor

import docker

sys.dont_write_bytecode = True
from pseudo_terminal import Terminal

socket, name, state = sys.argv[1:4]
os.environ["DOCKER_HOST"] = f"unix://{socket}"
client = docker.DockerClient(base_url=f"unix://{socket}", timeout=60)

if state == "away":
    calls = [["inspect_container"], ["logs"], ["top"], ["diff"], ["wait"], ["kill"], ["restart"], ["pause"], ["attach"]]
    calls += [["stats", None, False], ["exec_create", "true"], ["resize", 10, 20], ["update_container"]]
    calls += [["get_archive", "/bin"], ["put_archive", "/", b""]]
    with ThreadPoolExecutor(4) as pool:
        results = [pool.submit(getattr(client.api, call), name, *more) for call, *more in calls]
    for call, result in zip(calls, results):
        assert "node n3" in str(result.exception()), (call, result.exception())
    shell = Terminal("docker", "exec", "-it", name, "sh")
    shell.expect(b"node n3")
    assert shell.code() == 1
    sys.exit()

container = client.containers.get(name)
assert container.status == "running" and container.name.startswith(f"{name}."), container.attrs["Name"]
code, output = container.exec_run(["sh", "-c", "echo out; exit 4"])
assert (code, output) == (4, b"out\n"), (code, output)
_, talk = container.exec_run(["cat"], stdin=True, socket=True)
talk._sock.sendall(b"typed\n")
heard = b""
while not heard.endswith(b"typed\n"):
    heard += talk._sock.recv(100)
talk._sock.close()

assert container.logs(tail=1) == b"ready\r\n"
followed = container.logs(stream=True, follow=True)
assert b"".join(next(followed) for _ in "ready") == b"ready"
assert container.stats(stream=False)["memory_stats"]["usage"] > 0
assert any("sleep" in " ".join(process) for process in container.top()["Processes"])

archive = io.BytesIO()
with tarfile.open(fileobj=archive, mode="w") as tar:
    entry = tarfile.TarInfo("copied")
    entry.size = 3
    tar.addfile(entry, io.BytesIO(b"abc"))
assert container.put_archive("/", archive.getvalue())
pieces, _ = container.get_archive("/copied")
with tarfile.open(fileobj=io.BytesIO(b"".join(pieces))) as tar:
    assert tar.extractfile("copied").read() == b"abc"
assert {"Path": "/copied", "Kind": 1} in container.diff()
container.pause()
container.reload()
assert container.status == "paused"
container.unpause()

listed = client.api.containers(filters={"scope": ["swarm"], "id": container.id})
assert [found["Names"] for found in listed] == [[f"/n3{container.attrs['Name']}"]], listed
assert listed[0]["Labels"]["skep.node"] == "n3"

container.update(cpu_shares=256)
assert client.api.inspect_container(name)["HostConfig"]["CpuShares"] == 256
container.resize(17, 71)
talk = container.attach_socket(params={"stdin": 1, "stdout": 1, "stream": 1})
talk._sock.sendall(b"stty size\n")
heard = b""
while b"17 71" not in heard:
    piece = talk._sock.recv(100)
    assert piece, heard
    heard += piece
talk._sock.close()

for command, end, code in [(["exec", "-it", name, "sh"], b"exit 5\n", 5), (["attach", name], b"\x10\x11", None)]:
    shell = Terminal("docker", *command)
    shell.type(b"while [ \"$(stty size)\" != '41 121' ]; do sleep 0.05; done; echo re''sized\n")
    shell.expect(b"resized", lambda: shell.size(41, 121))
    shell.type(end)
    # The exit status of a client that detaches depends on its version.
    assert shell.code() == code or code is None

# The task's end reaches a client that waits for it.
waiting = client.api.wait
client.api.kill(container.id)
assert waiting(container.id)["StatusCode"] == 137
