"""A small Hugging Face hub for tests and benchmarks: repositories are folders, and each may refuse or be out of order.

    python -m simulators.hub FOLDER --host 127.0.0.1 --port 8080

Programs use it if HF_ENDPOINT is set to the address that it prints. It has no access control.
"""

import argparse
import hashlib
import json
import re
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

FILE = re.compile(r"/(datasets/)?([^/]+/[^/]+)/resolve/([^/]+)/(.+)")
ABOUT = re.compile(r"/api/(datasets|models)/([^/]+/[^/]+)(?:/(revision|tree|paths-info)/([^/]+)(?:/(.*))?)?")


class SmallHub(ThreadingHTTPServer):
    """FOLDER/{models,datasets}/OWNER/NAME/REVISION/...; slashes of a revision are written as @."""

    daemon_threads = True

    def __init__(self, folder: Path, host: str = "127.0.0.1", port: int = 0) -> None:
        super().__init__((host, port), _Page)
        self.folder = folder
        self.address = f"http://{host}:{self.server_port}"
        self.answers: dict[str, tuple[int, dict[str, str]]] = {}
        """repository -> status and headers of every answer about it"""
        self.tokens: dict[str, str] = {}
        """private repository -> the token that opens it"""
        self.asked: list[str] = []
        """"METHOD path" of each request"""
        self.sent_bytes = 0
        self.waits: list[float] = []
        """seconds that the library would have waited before it asked again"""

    def add(self, kind: str, name: str, revision: str = "main") -> Path:
        """The folder of a new repository: `kind` is "models" or "datasets"."""
        folder = self.folder / kind / name / revision.replace("/", "@")
        folder.mkdir(parents=True, exist_ok=True)
        return folder


class _Page(BaseHTTPRequestHandler):
    server: SmallHub
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.server.asked.append(f"{self.command} {self.path}")
        path = urlsplit(self.path).path
        if {"", ".."} & {*unquote(path).strip("/").split("/")}:  # it would lead out of the folder
            self._say(404)
        elif file := FILE.fullmatch(path):
            top = self._find("datasets" if file[1] else "models", file[2], unquote(file[3]))
            if top is not None:
                self._send_file(top, top / unquote(file[4]))
        elif about := ABOUT.fullmatch(path):
            top = self._find(about[1], about[2], unquote(about[4] or "main"))
            if top is not None:
                self._describe(top, about[3], unquote(about[5] or ""), parse_qs(body.decode()).get("paths", []))
        else:
            self._say(404)

    do_HEAD = do_POST = do_GET

    def _find(self, kind: str, name: str, revision: str) -> Path | None:
        """The folder of a revision. None: the answer has been sent."""
        if name in self.server.answers:
            status, headers = self.server.answers[name]
            self._say(status, b"", **headers)
            return None
        repository = self.server.folder / kind / name
        token = self.server.tokens.get(name)
        if not repository.is_dir() or (token and self.headers.get("Authorization") != f"Bearer {token}"):
            self._say(401, X_Error_Code="RepoNotFound")
            return None
        for folder in repository.iterdir():
            if revision in (folder.name.replace("@", "/"), _commit(folder)):
                return folder
        self._say(404, X_Error_Code="RevisionNotFound")
        return None

    def _send_file(self, top: Path, path: Path) -> None:
        if not path.is_file():
            return self._say(404, X_Error_Code="EntryNotFound", X_Repo_Commit=_commit(top))
        wanted = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if wanted and self.command == "GET":
            with path.open("rb") as file:
                file.seek(int(wanted[1]))
                content = file.read(int(wanted[2]) + 1 - int(wanted[1]))
            span = f"bytes {wanted[1]}-{wanted[2]}/{path.stat().st_size}"
            return self._say(206, content, Content_Range=span, X_Repo_Commit=_commit(top))
        content = path.read_bytes()
        self._say(200, content, ETag=f'"{hashlib.sha1(content).hexdigest()}"', X_Repo_Commit=_commit(top))

    def _describe(self, top: Path, what: str | None, inside: str, paths: list[str]) -> None:
        answer: Any = {"id": top.parent.name, "sha": _commit(top), "siblings": [], "private": False, "tags": []}
        if what == "paths-info":
            answer = [_entry(top, top / path) for path in paths if (top / path).exists()]
        elif what == "tree":
            if not (top / inside).is_dir():
                return self._say(404, X_Error_Code="EntryNotFound")
            deep = "recursive=true" in self.path.lower()
            found = (top / inside).rglob("*") if deep else (top / inside).iterdir()
            answer = [_entry(top, path) for path in sorted(found)]
        self._say(200, json.dumps(answer).encode(), Content_Type="application/json")

    def _say(self, status: int, content: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command != "HEAD":
            self.server.sent_bytes += len(content)
            self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        pass


def _commit(folder: Path) -> str:
    return hashlib.sha1(f"{folder.parent}/{folder.name}".encode()).hexdigest()


def _entry(top: Path, path: Path) -> dict[str, Any]:
    kind, size = ("directory", 0) if path.is_dir() else ("file", path.stat().st_size)
    name = path.relative_to(top).as_posix()
    return {"type": kind, "size": size, "path": name, "oid": hashlib.sha1(name.encode()).hexdigest()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help=SmallHub.__doc__)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--port", type=int, default=0)
    options = parser.parse_args()
    with SmallHub(options.folder.absolute(), options.host, options.port) as server:
        print(server.address, flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
