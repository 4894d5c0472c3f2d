"""Compares today's data with a release's, which lacks the fields that were added since."""


def known_part(today, released):
    """Today's data without the keys that were added since."""
    if isinstance(today, dict) and isinstance(released, dict):
        return {key: known_part(value, released[key]) for key, value in today.items() if key in released}
    if isinstance(today, list) and isinstance(released, list) and len(today) == len(released):
        return list(map(known_part, today, released, strict=True))
    return today
