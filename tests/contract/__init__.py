"""The contract of the chat backends: one black-box suite for both languages and both frontends."""
