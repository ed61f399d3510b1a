# Run the README's Python backend against a fake model, and check that it stores an answer.
# Usage, in a page's test: source run_readme_backend.sh MODULE
pip install --quiet ".[ai]" fastapi uvicorn openai &&
    start llm ^http <<<'python -m tests.support.fake_llm' &&
    export OPENAI_API_KEY=none OPENAI_BASE_URL="$(cat llm.log)/3/v1" &&
    start app 'Uvicorn running' <<<"uvicorn $1:app --timeout-graceful-shutdown 2" &&
    curl -sSf 127.0.0.1:8000/api/chat \
        --json '{"id":"first","messages":[{"id":"m","role":"user","parts":[{"type":"text","text":"hi"}]}]}' &&
    curl -sSf 127.0.0.1:8000/api/chat/first | grep 't0 t1 t2'
