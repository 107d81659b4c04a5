"""The user's own modules, which items import."""
