"""The routes that call durable actors and follow their calls, and the OpenAPI document of those routes."""
