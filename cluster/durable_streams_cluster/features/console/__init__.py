"""The web console at ``/console/``: static files that call the documented HTTP API from the browser.

- ``site``: serves the files, with their security and caching headers.
- ``wiring``: adds the site to nodes and gateways.

``static/`` holds ES modules and style sheets, which are served as they are:

- ``main.js`` and ``routes.js``: the entry point and the list of sections.
- ``shell/``: the sidebar, the sign-in page and the area that renders a view.
- ``views/``: one directory per view.
- ``components/`` and ``styles/``: the shared user interface.
- ``lib/``: the API client, the router, and the helper that builds all DOM nodes.
"""
