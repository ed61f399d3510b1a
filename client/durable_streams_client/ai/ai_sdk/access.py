"""The end of a member's access to another member's answer, whose HTTP response can stay open for hours.

A user's own answer is never checked, because their session token may expire during it.
"""

import asyncio
import logging
from collections.abc import Callable

from starlette.exceptions import HTTPException

from durable_streams_client.ai.chats.answer_writer import resolve

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 5.0
CHECK_TIMEOUT_S = 10.0
"""The time after which a check counts as a refusal, so that one that hangs does not extend the access."""
UNCHECKED_ACCESS_S = 60.0
"""The duration of the access if the application has no check. The page's next request is authenticated again."""
ACCESS_ENDED_TEXT = "The connection to another member's answer has ended. Reload the page to see the rest."

AccessCheck = Callable[[], object]


async def wait_for_access_end(has_access: AccessCheck | None) -> None:
    """Return when a member may no longer follow another member's answer without a new request."""
    if has_access is None:
        await asyncio.sleep(UNCHECKED_ACCESS_S)
        return
    while True:
        await asyncio.sleep(CHECK_INTERVAL_S)
        if not await _run_check(has_access):
            return


async def _run_check(has_access: AccessCheck) -> bool:
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            return bool(await resolve(has_access()))
    except HTTPException:  # A FastAPI dependency refuses a login this way.
        return False
    except Exception:
        log.exception("failed to check access to another member's answer")
        return False
