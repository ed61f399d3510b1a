"""AWS credentials that follow changes to the AWS files, which botocore reads only once per session."""

import contextlib
import os
from pathlib import Path
from typing import Any

import botocore.session
from botocore.credentials import CredentialProvider, CredentialResolver, Credentials
from botocore.exceptions import BotoCoreError


def reload_credentials_on_change(session: Any) -> None:
    """Make a botocore session resolve its credentials again whenever the credentials or config file has changed."""
    session.register_component("credential_provider", CredentialResolver([_ReloadingProvider(session)]))


class _ReloadingProvider(CredentialProvider):  # type: ignore[misc]
    METHOD = "reloading"

    def load(self) -> _ReloadingCredentials | None:
        files = _read_files(self.session)
        credentials = _resolve(self.session)
        if credentials is None:
            return None
        return _ReloadingCredentials(self.session, files, credentials)


class _ReloadingCredentials(Credentials):  # type: ignore[misc]
    """Credentials whose keys are available only through ``get_frozen_credentials``, which botocore's signer calls."""

    def __init__(self, session: Any, files: list[bytes], credentials: Any) -> None:
        super().__init__("", "", method=credentials.method)
        self._session = session
        self._files = files
        self._credentials = credentials

    def get_frozen_credentials(self) -> Any:
        files = _read_files(self._session)
        if files != self._files:
            # A file can be incomplete while it is being rewritten. The previous keys then stay in use.
            with contextlib.suppress(BotoCoreError):
                self._credentials = _resolve(self._session) or self._credentials
            self._files = files
        return self._credentials.get_frozen_credentials()


def _resolve(session: Any) -> Any:
    """Return the credentials that a new session finds, or None. A role's source keys are read again too."""
    fresh = botocore.session.get_session()
    fresh.user_agent_extra = session.user_agent_extra
    for name in ("region", "ca_bundle"):
        fresh.set_config_variable(name, session.get_config_variable(name))
    return fresh.get_credentials()


def _read_files(session: Any) -> list[bytes]:
    contents = []
    for name in ("credentials_file", "config_file"):
        path = os.path.expanduser(os.path.expandvars(session.get_config_variable(name)))
        with contextlib.suppress(OSError):  # Both files are optional.
            contents.append(Path(path).read_bytes())
    return contents
