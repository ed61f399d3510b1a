"""A minimal blocking HTTP/1.1 client, so that client overhead does not distort the measurements."""

import socket

HOST = "127.0.0.1"


def dial(port: int, rcvbuf: int = 0, timeout_s: float = 20.0) -> socket.socket:
    connection = socket.socket()
    if rcvbuf:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, rcvbuf)
    connection.settimeout(timeout_s)
    connection.connect((HOST, port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def encode_get(path: str, query: str = "") -> bytes:
    return f"GET /v1/stream/{path}{'?' * bool(query)}{query} HTTP/1.1\r\nhost: {HOST}\r\n\r\n".encode()


def encode_write(path: str, body: bytes, method: str = "POST", content_type: str = "text/plain") -> bytes:
    head = f"{method} /v1/stream/{path} HTTP/1.1\r\nhost: {HOST}\r\ncontent-type: {content_type}\r\n"
    return f"{head}content-length: {len(body)}\r\n\r\n".encode() + body


class Client:
    """A keep-alive connection that sends one request at a time and reconnects when necessary."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.socket: socket.socket | None = None
        self.buffer = b""

    def request(self, raw_request: bytes) -> tuple[int, dict[str, str], bytes]:
        """Send a request and return its status, headers and body. Retry once if a reused connection was closed."""
        for attempt in (1, 2):
            is_new_connection = self.socket is None
            try:
                self.open().sendall(raw_request)
                return self._read_response()
            except (ConnectionError, EOFError):
                self.close()
                if is_new_connection or attempt == 2:
                    raise
        raise AssertionError

    def open(self) -> socket.socket:
        """Return the socket, connecting first if necessary."""
        if self.socket is None:
            self.socket, self.buffer = dial(self.port), b""
        return self.socket

    def _read_response(self) -> tuple[int, dict[str, str], bytes]:
        while (end := self.buffer.find(b"\r\n\r\n")) < 0:
            self._fill_buffer()
        lines = self.buffer[:end].decode("latin-1").split("\r\n")
        self.buffer = self.buffer[end + 4 :]
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines[1:])}
        size = int(headers.get("content-length", "0"))
        parts, received = [self.buffer], len(self.buffer)
        self.buffer = b""
        while received < size:
            self._fill_buffer()
            parts.append(self.buffer)
            received += len(self.buffer)
            self.buffer = b""
        data = b"".join(parts)
        self.buffer = data[size:]
        if headers.get("connection") == "close":
            self.close()
        return int(lines[0].split(" ")[1]), headers, data[:size]

    def _fill_buffer(self) -> None:
        assert self.socket is not None
        data = self.socket.recv(1 << 20)
        if not data:
            raise EOFError
        self.buffer += data

    def close(self) -> None:
        if self.socket is not None:
            self.socket.close()
            self.socket = None
