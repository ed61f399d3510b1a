"""A filter that reads interrupted answers, and writes the Python backend's next prompts for each."""

import json
import sys

from durable_streams_client.ai import chat_completions_prompt
from durable_streams_client.ai.ai_sdk.messages import UIMessageBuilder, end_chunks
from durable_streams_client.ai.ai_sdk.requests import model_messages


def main() -> None:
    inputs = json.load(sys.stdin)
    question, answer, next_question = inputs["conversation"]
    prompts = []
    for case in inputs["cases"]:
        builder = UIMessageBuilder(answer)
        builder.feed([*case["chunks"], *end_chunks(case["terminal"])], is_last=True)
        continuation = model_messages([question, builder.message])
        prompts.append(
            {
                "nextQuestion": model_messages([question, builder.message, next_question]),
                "continuation": continuation,
                "chatCompletions": chat_completions_prompt(continuation),
            }
        )
    json.dump(prompts, sys.stdout)


if __name__ == "__main__":
    main()
