"""The servers that the console's tests run against, and the browser tab that they drive."""

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import httpx

from durable_streams_client import tokens
from tests.e2e.three_nodes import get_readiness, start_servers, three_node_cluster
from tests.support import npm
from tests.support.server_process import ROOT, Server, wait_until

if TYPE_CHECKING:  # Only the nightly tier installs Playwright, but every tier collects these modules.
    from playwright.sync_api import Dialog, Page

HOSTILE = """"'><img src=x onerror=window.pwned=1><svg onload=window.pwned=1><script>window.pwned=1</script>"""
"""Markup that sets ``window.pwned`` if it is ever parsed. It is also a valid stream path."""
SIGNING_KEY = "console-tests-" * 3
ALL_PERMISSIONS: dict[str, Any] = {"all": "*", "allow": ["admin"]}
SCREENSHOTS = ROOT / ".cache" / "screenshots"
THEMES = ("light", "dark")
TIMEOUT_S = 30

_REPORT_VIOLATIONS = """
addEventListener("securitypolicyviolation", (event) => {
  reportProblem(`CSP: ${event.violatedDirective} ${event.blockedURI}`);
});
Object.defineProperty(window, "pwned", { set: () => reportProblem("injected script ran") });
"""
_RUN_AXE = """async () => {
  // axe-core takes the point where a path may be shortened for a space, so it reports a label that equals the text.
  const isFalseMismatch = (id, { element }) =>
    id === "label-content-name-mismatch" && element.ariaLabel === element.textContent;
  const { violations } = await axe.run({ preload: false, elementRef: true });
  return violations
    .filter(({ impact }) => impact === "serious" || impact === "critical")
    .flatMap(({ id, nodes }) => nodes
      .filter((node) => !isFalseMismatch(id, node))
      .map((node) => `${id}: ${node.html.slice(0, 200)}: ${node.failureSummary}`));
}"""


def expect(subject: Any) -> Any:
    """Return Playwright's retrying assertions for a page or a locator."""
    from playwright import sync_api

    return sync_api.expect(subject)


class Deployment:
    """Running servers, by name.

    Attributes:
        http: A client of the first server that has all permissions.
    """

    def __init__(self, servers: Mapping[str, Server], *, has_auth: bool) -> None:
        self.servers = servers
        self.has_auth = has_auth
        self.urls = [server.url for server in servers.values()]
        self.url = self.urls[0]
        headers = {"authorization": f"Bearer {self.token()}"} if has_auth else {}
        self.http = httpx.Client(base_url=self.url, headers=headers, timeout=TIMEOUT_S, trust_env=False)

    def token(self, **arguments: Any) -> str:
        """Mint a token with these arguments of ``tokens.mint``, or by default with all permissions."""
        return tokens.mint(SIGNING_KEY, **(arguments or ALL_PERMISSIONS))

    def leader(self) -> str:
        """Wait for a leader and return its name."""
        leaders: list[str] = []

        def has_leader() -> bool:
            leaders.extend(
                name for name, server in self.servers.items() if "leader: leader in" in get_readiness(server)
            )
            return bool(leaders)

        wait_until(has_leader, "no leader was elected")
        return leaders[0]

    @contextlib.contextmanager
    def killed(self, name: str) -> Iterator[None]:
        """Kill a node, and restart it after the block."""
        self.servers[name].kill()
        try:
            yield
        finally:
            start_servers(self.servers[name])


def write_auth_file(directory: Path, extra: str = "") -> Path:
    """Write an auth file that accepts the tokens of ``Deployment.token``, and return its path."""
    path = directory / "auth.toml"
    path.write_text(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n{extra}')
    path.chmod(0o600)
    return path


@contextlib.contextmanager
def running_deployment(directory: Path, *, has_auth: bool) -> Iterator[Deployment]:
    """Run three nodes for the duration of the block."""
    arguments = ["--auth-file", str(write_auth_file(directory))] if has_auth else []
    with three_node_cluster(directory, extra_args=arguments) as servers:
        deployment = Deployment(servers, has_auth=has_auth)
        with deployment.http:
            yield deployment


class Console:
    """A browser tab.

    Attributes:
        problems: Uncaught errors, violations of the Content-Security-Policy, and signs that injected script ran. A test
            fails if any is left at its end.
    """

    def __init__(self, page: Page) -> None:
        self.page = page
        self.problems: list[str] = []
        page.context.expose_function("reportProblem", self._record)
        page.context.add_init_script(_REPORT_VIOLATIONS)
        page.on("pageerror", lambda error: self.problems.append(f"uncaught: {error.stack or error}"))
        page.on("dialog", self._reject_dialog)

    def open(self, deployment: Deployment, address: str = "", *, token: str | None = None, node: str = "n1") -> Page:
        """Load the console at an address such as ``#/cluster``, and sign in if the deployment needs it."""
        self.page.goto("about:blank")  # Otherwise, a change of only the fragment would not load the page.
        self.page.goto(f"{deployment.servers[node].url}/console/{address}")
        if deployment.has_auth:
            if self.page.evaluate("sessionStorage.length"):
                self.page.evaluate("sessionStorage.clear()")
                self.page.reload()
            self.sign_in(token or deployment.token())
        self.page.locator(".view > *").first.wait_for(state="attached")
        return self.page

    def sign_in(self, token: str) -> None:
        """Submit a token on the sign-in page."""
        self.page.get_by_label("Token").fill(token)
        self.page.get_by_label("Token").press("Enter")

    def check_accessibility(self) -> None:
        """Assert that axe-core finds no serious or critical violation in either theme."""
        if not self.page.evaluate("'axe' in window"):
            source = npm.packages(Path(__file__).parent) / "node_modules" / "axe-core" / "axe.min.js"
            self.page.evaluate(source.read_text())
        violations = [f"{theme}: {found}" for theme in self._each_theme() for found in self.page.evaluate(_RUN_AXE)]
        assert not violations, "\n".join(violations)

    def screenshot(self, name: str) -> None:
        """Save the window as ``NAME-light.png`` and ``NAME-dark.png`` in ``SCREENSHOTS``."""
        for theme in self._each_theme():
            # Playwright hides the caret with an inline style sheet, which the Content-Security-Policy forbids.
            self.page.screenshot(path=SCREENSHOTS / f"{name}-{theme}.png", caret="initial")

    def _each_theme(self) -> Iterator[str]:
        for theme in THEMES:
            self.page.emulate_media(color_scheme=theme)
            yield theme
        self.page.emulate_media(color_scheme=THEMES[0])

    def _record(self, problem: str) -> None:
        self.problems.append(problem)

    def _reject_dialog(self, dialog: Dialog) -> None:
        self.problems.append(f"native dialog: {dialog.message}")
        dialog.dismiss()
