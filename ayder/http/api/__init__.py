"""The types of the JSON responses, with one module for each area of the API.

An endpoint is declared once, on its ``Route``::

    _TOPIC = Text("topic", "List only groups with commits in this topic")

    def list_groups(context, request, parameters):
        topic = _TOPIC.read(Query(request.query))
        ...
        return json_response(api.GroupList(ok=True, groups=groups, next_after=next_after))

    Route("GET", "/broker/groups", list_groups, scope, parameters=(*PAGING, _TOPIC), response=api.GroupList)

The OpenAPI document, the checks of a request's parameters and the fields in the audit log are derived from the routes.

A response type is a ``TypedDict``, because responses share groups of fields, and each puts them in its own order. A field that
may be absent is ``NotRequired``, and one that may be null has ``| None``. ``annotations.py`` explains how to describe a field.
The name of a route's response type is also its name in generated clients, so it must not change.
"""
