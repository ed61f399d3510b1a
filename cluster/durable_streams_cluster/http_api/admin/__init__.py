"""The HTTP counterpart of the ``Admin`` gRPC service, below ``/v1/admin/``.

Modules:
    routes: Routing, permissions and status codes.
    documents: The JSON bodies (pure).
    cross_site: Protection against cross-site request forgery and DNS rebinding (pure).
"""
