"""The application's own code, which the guide's Python backend imports."""

import os

import httpx

from durable_streams_client import Client


def connect() -> Client:
    return Client(os.environ["CLUSTER_TARGET"], token=os.environ["TOKEN"])


def authenticate() -> str:
    return os.environ["CHAT_USER"]


async def send_invoice(number: int) -> str:
    async with httpx.AsyncClient(timeout=600, trust_env=False) as http:
        response = await http.post(os.environ["TOOL_URL"], json=number)
    return response.text
