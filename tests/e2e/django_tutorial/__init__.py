"""Tests of docs/tutorials/django.md, which take their code from that page."""
