"""The operator's console (docs/operate/console.md): the static files in `page/`, and the routes under `/console/api/`.

Those routes are private to the page, which the same gateway serves, so they may change in any release.
"""
