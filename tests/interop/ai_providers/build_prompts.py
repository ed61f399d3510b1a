"""A filter that reads interrupted answers, and writes the Python backend's next prompt for each."""

import json
import sys

from durable_streams_client.ai.ai_sdk.messages import UIMessageBuilder, end_chunks
from durable_streams_client.ai.ai_sdk.requests import model_messages


def main() -> None:
    inputs = json.load(sys.stdin)
    question, answer, next_question = inputs["conversation"]
    prompts = []
    for case in inputs["cases"]:
        builder = UIMessageBuilder(answer)
        builder.feed([*case["chunks"], *end_chunks(case["terminal"])], is_last=True)
        prompts.append(model_messages([question, builder.message, next_question]))
    json.dump(prompts, sys.stdout)


if __name__ == "__main__":
    main()
