"""Runs a command at a terminal."""

import fcntl
import os
import pty
import select
import signal
import struct
import termios
import time


class Terminal:
    def __init__(self, *command):
        self.pid, self.fd = pty.fork()
        if self.pid == 0:
            os.execvp(command[0], command)
        self.command, self.seen = command, b""
        self.size(30, 100)

    def size(self, rows, columns):
        fcntl.ioctl(self.fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
        os.kill(self.pid, signal.SIGWINCH)

    def type(self, text):
        os.write(self.fd, text)

    def expect(self, text, meanwhile=lambda: None):
        """Waits for a text after what was seen before."""
        until = time.monotonic() + 30
        while text not in self.seen:
            meanwhile()
            assert time.monotonic() < until, (self.command, text, self.seen)
            if select.select([self.fd], [], [], 0.1)[0]:
                try:
                    self.seen += os.read(self.fd, 4096)
                except OSError:
                    assert text in self.seen, (self.command, text, self.seen)
        self.seen = self.seen.split(text, 1)[1]

    def code(self):
        while True:
            try:
                if not os.read(self.fd, 4096):
                    break
            except OSError:
                break
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
