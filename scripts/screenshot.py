#!/usr/bin/python3
"""Records the terminal session of the README in a lab, and writes the last screen as an SVG. Needs root.

    screenshot.py BINARY FILE

The commands run in a pseudo terminal, and the terminal emulator pyte interprets their output.
"""

import itertools
import os
import pty
import re
import subprocess
import sys
import tempfile
import termios
import time
from html import escape
from pathlib import Path

import pyte

COLUMNS, MAX_LINES = 100, 60
CELL_WIDTH, CELL_HEIGHT, MARGIN = 8.4, 19, 18
BACKGROUND = "#161b22"
# pyte's name for yellow is "brown".
COLOURS = {
    "default": "#e6edf3", "black": "#8b949e", "red": "#ff7b72", "green": "#3fb950", "brown": "#d29922",
    "blue": "#58a6ff", "magenta": "#bc8cff", "cyan": "#39c5cf", "white": "#e6edf3",
}  # fmt: skip


class Session:
    """A lab with three nodes, and the screen of its user."""

    def __init__(self, binary, directory):
        self.binary = binary
        self.directory = directory
        self.environment = {
            "PATH": os.environ["PATH"], "HOME": directory, "TERM": "xterm", "LANG": "C.UTF-8",
            "SKEP_LAB": f"screenshot-{os.getpid()}",
        }  # fmt: skip
        self.screen = pyte.Screen(COLUMNS, MAX_LINES)
        self.terminal = pyte.ByteStream(self.screen)

    def lab(self, *arguments):
        """Runs `skep lab` without showing it, and returns its output."""
        command = [self.binary, "lab", *arguments]
        return subprocess.check_output(command, cwd=self.directory, env=self.environment, text=True)

    def wait_for(self, line, expected):
        """Repeats a command on the first node until its output matches a pattern."""
        deadline = time.monotonic() + 60
        while not re.search(expected, output := self.lab("exec", "n1", "--", "sh", "-c", line), re.DOTALL):
            if time.monotonic() > deadline:
                sys.exit(f"`{line}` does not print {expected!r}:\n{output}")
            time.sleep(0.2)

    def comment(self, text):
        self.terminal.feed(f"\r\n\x1b[30m# {text}\x1b[0m\r\n".encode())

    def run(self, machine, line, exit_code=0):
        """Shows a command with its output."""
        prompt = "laptop" if machine == "outside" else machine
        self.terminal.feed(f"\x1b[34m{prompt}$\x1b[0m \x1b[1m{line}\x1b[0m\r\n".encode())
        ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (MAX_LINES, COLUMNS))
        command = [self.binary, "lab", "exec", machine, "--", "sh", "-c", line]
        streams = {"stdin": theirs, "stdout": theirs, "stderr": theirs}
        with subprocess.Popen(command, cwd=self.directory, env=self.environment, **streams) as process:
            os.close(theirs)
            try:
                while output := os.read(ours, 4096):
                    self.terminal.feed(output)
            except OSError:
                pass  # Linux reports the end of a pseudo terminal as an error.
        os.close(ours)
        if process.returncode != exit_code:
            sys.exit(f"`{line}` has failed:\n" + "\n".join(self.screen.display).rstrip())


def record(session):
    readme = (Path(__file__).parent.parent / "README.md").read_text()
    Path(session.directory, "compose.yaml").write_text(re.search(r"```yaml\n(.*?)```", readme, re.DOTALL)[1])
    session.lab("up", "--nodes", "3")
    # A lab can't reach Docker Hub.
    session.lab("exec", "n1", "--", "sh", "-ec", """
        mkdir bin; cp "$(command -v busybox)" bin
        for name in $(busybox --list); do [ -e "bin/$name" ] || ln -s busybox "bin/$name"; done
        tar -c bin | skep import - busybox""")  # fmt: skip

    session.run("n1", "skep stack deploy myip")
    session.run("n1", "skep service ps myip_web")
    session.comment("Every node answers, and the tasks see the client's address.")
    session.run("outside", "curl http://192.168.77.2:8080/")
    session.comment("n3 loses power.")
    session.lab("kill", "n3")
    session.wait_for("skep status || true", "3 running tasks.*n3 is down")
    session.run("n1", "skep status", exit_code=1)
    session.run("n1", "skep service ps myip_web")


def svg(screen):
    lines = screen.cursor.y
    width, height = round(COLUMNS * CELL_WIDTH) + 2 * MARGIN, lines * CELL_HEIGHT + 2 * MARGIN
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}"'
    yield ' font-family="ui-monospace, Menlo, Consolas, DejaVu Sans Mono, monospace" font-size="14">'
    yield f'<rect width="100%" height="100%" rx="8" fill="{BACKGROUND}"/>'
    for row in range(lines):
        cells = (screen.buffer[row][column] for column in range(COLUMNS))
        column = 0
        for (colour, bold), group in itertools.groupby(cells, lambda cell: (cell.fg, cell.bold)):
            text = "".join(cell.data for cell in group)
            fill = COLOURS.get(colour.removeprefix("bright"), f"#{colour}")
            weight = ' font-weight="bold"' if bold else ""
            # Each run of words has its position and length, so that columns align in every font.
            for words in re.finditer(r"\S+( \S+)*", text):
                x, y = MARGIN + (column + words.start()) * CELL_WIDTH, MARGIN + row * CELL_HEIGHT + 14
                length = len(words[0]) * CELL_WIDTH
                yield f'<text x="{x:.1f}" y="{y}" textLength="{length:.1f}" fill="{fill}"{weight}>{escape(words[0])}</text>'
            column += len(text)
    yield "</svg>\n"


def main(binary, file):
    with tempfile.TemporaryDirectory() as directory:
        session = Session(Path(binary).resolve(), directory)
        try:
            record(session)
        finally:
            session.lab("down")
    Path(file).write_text("\n".join(svg(session.screen)))


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
