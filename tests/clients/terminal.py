"""A person at a terminal: types, resizes, interrupts, and reads an exit code."""

import os
import sys

sys.dont_write_bytecode = True
from pseudo_terminal import Terminal

socket, _, image = sys.argv[1:4]
os.environ["DOCKER_HOST"] = os.environ["SKEP_HOST"] = f"unix://{socket}"
programs = sys.argv[4:]

for program in programs:
    shell = Terminal(program, "run", "-it", "--name", "person", image, "sh")
    shell.expect(b"# ")
    # A client may miss a change while it starts.
    shell.type(b"while [ \"$(stty size)\" != '41 121' ]; do sleep 0.05; done; echo re''sized\n")
    shell.expect(b"resized", lambda: shell.size(41, 121))
    shell.type(b"echo be''gun; sleep 100\n")
    shell.expect(b"begun")
    # The first one may come before the shell has started it.
    shell.expect(b"# ", lambda: shell.type(b"\x03"))
    shell.type(b"echo interrupted $?\n")
    shell.expect(b"interrupted 130")
    other = Terminal(program, "exec", "-it", "person", "sh")
    other.expect(b"# ")
    other.type(b"tty; exit 5\n")
    other.expect(b"/dev/pts/1")
    assert other.code() == 5
    # Leaves it running, and comes back.
    shell.type(b"\x10\x11")
    assert shell.code() == 0
    back = Terminal(program, "attach", "person")
    back.type(b"echo ba''ck\n")
    back.expect(b"back")
    back.type(b"exit 7\n")
    assert back.code() == 7
    assert os.system(f"{program} rm person >/dev/null") == 0
