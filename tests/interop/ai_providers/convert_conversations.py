"""A filter that reads conversations, and writes the Python backend's prompt for each."""

import json
import sys

from durable_streams_client.ai.ai_sdk.requests import model_messages

if __name__ == "__main__":
    json.dump([model_messages(conversation) for conversation in json.load(sys.stdin)], sys.stdout)
