#!/usr/bin/env python3
"""An SMTP server (RFC 5321) for the examples: ``mail_server.py DIRECTORY``.

Each subdirectory is a mailbox, with one file per message. Other recipients are rejected permanently (550). The first message
to each address is rejected temporarily (451, greylisting). The server prints its URL and runs until it is killed.
"""

import pathlib
import socketserver
import sys

HOME = pathlib.Path(sys.argv[1])


class Session(socketserver.StreamRequestHandler):
    turned_away: set[str] = set()  # noqa: RUF012

    def handle(self) -> None:
        recipients: list[str] = []
        self.say("220 example mail server")
        verb = ""
        while verb != "QUIT" and (line := self.rfile.readline().decode()):
            verb = line.partition(" ")[0].strip().upper()
            match verb:
                case "RCPT":
                    recipients.append(line.partition("<")[2].partition("@")[0])
                    self.say(self.judged(recipients[-1]))
                case "DATA":
                    self.say("354 go ahead")
                    mail = b"".join(iter(self.rfile.readline, b".\r\n"))
                    for name in recipients:
                        folder = HOME / name
                        (folder / str(len(list(folder.iterdir())))).write_bytes(mail)
                    self.say("250 delivered")
                case "QUIT":
                    self.say("221 bye")
                case _:
                    self.say("250 fine")

    def judged(self, name: str) -> str:
        if not name.isalnum() or not (HOME / name).is_dir():
            return "550 no such mailbox"
        if name in self.turned_away:
            return "250 fine"
        self.turned_away.add(name)
        return "451 come again"

    def say(self, line: str) -> None:
        self.wfile.write(line.encode() + b"\r\n")


if __name__ == "__main__":
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Session) as server:
        print(f"smtp://127.0.0.1:{server.server_address[1]}", flush=True)
        server.serve_forever()
