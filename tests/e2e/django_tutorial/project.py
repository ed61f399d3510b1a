"""The tutorial's project, which is built from the page, and the users who visit it."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import httpx

from durable_streams_client.testing import RunningNode
from tests.support import doc_blocks
from tests.support.server_process import READY_TIMEOUT_S, clean_environment, wait_until

STEPS = doc_blocks.read_steps("docs/tutorials/django.md")
PASSWORD = "tutorial"

ADDITIONS = {
    "runs/agent.py": "from .gated_model import GatedModel\nmodel = GatedModel(responses=model.responses)\n",
    # Workers look for expired deliveries every second, and logins are cheap.
    "mysite/settings.py": (
        "CELERY_BROKER_TRANSPORT_OPTIONS |= {'unacked_restore_interval': 1, 'unacked_restore_throttle': 1}\n"
        "PASSWORD_HASHERS = ['django.contrib.auth.hashers.MD5PasswordHasher']\n"
    ),
    # Django imports views lazily. With this, --preload forks a client that is in use.
    "mysite/wsgi.py": "from runs.tasks import client\nclient.revoke_tokens('unused')\n",
}
"""The code that the tests append to the tutorial's files."""


class Project:
    """The tutorial's files and database, configured for a node and a Redis server."""

    def __init__(self, folder: Path, node: RunningNode, redis_port: int) -> None:
        assert node.signing_key is not None
        self.folder = folder
        self.node = node
        self.redis_port = redis_port
        self.environment = {"SIGNING_KEY": node.signing_key}
        _, create_project, create_users, *_ = (step.code for step in STEPS if step.language == "sh")
        self.run_shell(create_project)
        for step in STEPS:
            if name := step.saved_file:
                code = step.code.replace("http://127.0.0.1:4437", node.url).replace(":6379", f":{redis_port}")
                with (folder / name).open("a" if ">>" in step.command else "w") as file:
                    file.write(code + ADDITIONS.get(name, ""))
        with (folder / "mysite/wsgi.py").open("a") as file:
            file.write(ADDITIONS["mysite/wsgi.py"])
        shutil.copy(Path(__file__).with_name("gated_model.py"), folder / "runs")
        self.run_shell(create_users)

    def run_shell(self, script: str) -> None:
        """Run commands in the project's directory, with this virtual environment activated."""
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        environment = {**clean_environment(), **self.environment, "PATH": path}
        subprocess.run(["sh", "-ec", script], cwd=self.folder, env=environment, check=True, timeout=READY_TIMEOUT_S)


class ModelCalls:
    """The calls that one run makes to the gated model."""

    def __init__(self, project: Project) -> None:
        self._folder = Path(tempfile.mkdtemp(dir=project.folder))
        self.prompt = str(self._folder)

    def send(self, command: str) -> None:
        """Make the waiting call ``finish`` or ``fail``."""
        (self._folder / command).touch()

    def read_pids(self) -> list[int]:
        """Return the process ID of each call that has reached the gate."""
        return [int(line) for line in self._read("pids")]

    def wait_for_call(self, number: int) -> int:
        """Wait until a call, counted from 1, has reached the gate. Return its process ID."""
        wait_until(lambda: len(self.read_pids()) >= number, f"the model did not get call {number}")
        return self.read_pids()[number - 1]

    def wait_for_cancellation(self) -> float:
        """Wait until a call is cancelled, and return the monotonic time at which that happened."""
        wait_until(lambda: bool(self._read("cancellations")), "the model call was not cancelled")
        return float(self._read("cancellations")[0])

    def _read(self, name: str) -> list[str]:
        file = self._folder / name
        return file.read_text().split() if file.exists() else []


class User:
    """A user who is logged in, without a browser."""

    def __init__(self, site_url: str, name: str) -> None:
        self._site_url = site_url
        self._cookies = httpx.Cookies()
        self.request("GET", "/accounts/login/")
        assert self.post("/accounts/login/", username=name, password=PASSWORD).is_redirect

    def request(self, method: str, path: str, form: dict[str, str] | None = None) -> httpx.Response:
        url = self._site_url + path
        response = httpx.request(
            method, url, data=form, cookies=self._cookies, timeout=READY_TIMEOUT_S, trust_env=False, verify=False
        )
        self._cookies.extract_cookies(response)
        return response

    def post(self, path: str, **fields: str) -> httpx.Response:
        return self.request("POST", path, {**fields, "csrfmiddlewaretoken": self._cookies["csrftoken"]})

    def start_run(self, calls: ModelCalls, guest: str = "") -> str:
        """Start a run, and return the path of its stream, which is also the path of its page."""
        response = self.post("/", prompt=calls.prompt, guest=guest)
        assert response.is_redirect, response.text
        return response.headers["location"].strip("/")

    def fetch_token(self, run: str) -> str | None:
        return self.request("GET", f"/{run}/token").json()
