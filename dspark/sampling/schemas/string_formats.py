"""Regular expressions for JSON Schema's string formats, since llguidance knows formats only in JSON strings."""

_IPV6_GROUP_COUNT = 8

# Dates, times and durations follow RFC 3339, without leap seconds.
_MULTIPLE_OF_FOUR = "(0[48]|[2468][048]|[13579][26])"
_LEAP_YEAR = f"([0-9]{{2}}{_MULTIPLE_OF_FOUR}|{_MULTIPLE_OF_FOUR}00)"
_MONTH_AND_DAY = "((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)"
_DATE = f"([0-9]{{4}}-{_MONTH_AND_DAY}|{_LEAP_YEAR}-02-29)"
_HOUR_AND_MINUTE = "([01][0-9]|2[0-3]):[0-5][0-9]"
_TIME = rf"{_HOUR_AND_MINUTE}:[0-5][0-9](\.[0-9]+)?([Zz]|[+-]{_HOUR_AND_MINUTE})"
_DURATION_TIME = "T([0-9]+H([0-9]+M([0-9]+S)?)?|[0-9]+M([0-9]+S)?|[0-9]+S)"
_DURATION_DATE = "([0-9]+Y([0-9]+M([0-9]+D)?)?|[0-9]+M([0-9]+D)?|[0-9]+D)"
_DURATION = f"P({_DURATION_DATE}({_DURATION_TIME})?|{_DURATION_TIME}|[0-9]+W)"

_LABEL = "[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_HOSTNAME = rf"{_LABEL}(\.{_LABEL})*"
_EMAIL_WORD = "[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+"
_OCTET = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_IPV4 = rf"{_OCTET}(\.{_OCTET}){{3}}"
_HEX = "[0-9A-Fa-f]"
_IPV6_GROUP = f"{_HEX}{{1,4}}"


def _build_ipv6() -> str:
    """Return the expression of an IPv6 address, in which `::` stands for at least one group of zeros."""
    forms = [f"({_IPV6_GROUP}:){{6}}({_IPV6_GROUP}:{_IPV6_GROUP}|{_IPV4})"]
    for leading_count in range(_IPV6_GROUP_COUNT):
        max_trailing_count = _IPV6_GROUP_COUNT - 1 - leading_count
        start = ":".join([_IPV6_GROUP] * leading_count) + "::"
        forms.append(start)
        if max_trailing_count >= 1:
            forms.append(f"{start}({_IPV6_GROUP}:){{0,{max_trailing_count - 1}}}{_IPV6_GROUP}")
        if max_trailing_count >= 2:  # an IPv4 address takes the place of two groups
            forms.append(f"{start}({_IPV6_GROUP}:){{0,{max_trailing_count - 2}}}{_IPV4}")
    return f"({'|'.join(forms)})"


_IPV6 = _build_ipv6()

# The parts of a URI follow RFC 3986.
_URI_CHARACTER = f"([A-Za-z0-9._~!$&'()*+,;=-]|%{_HEX}{{2}})"
_PATH_CHARACTER = f"({_URI_CHARACTER}|[:@])"
_SEGMENTS = f"(/{_PATH_CHARACTER}*)*"
_AUTHORITY = rf"(({_URI_CHARACTER}|:)*@)?(\[{_IPV6}\]|{_URI_CHARACTER}*)(:[0-9]*)?"
_URI_PATH = f"(//{_AUTHORITY}{_SEGMENTS}|/?({_PATH_CHARACTER}+{_SEGMENTS})?)"
_QUERY_OR_FRAGMENT = f"({_PATH_CHARACTER}|[/?])*"

FORMAT_PATTERNS = {
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}[Tt]{_TIME}",
    "duration": _DURATION,
    "hostname": _HOSTNAME,
    "email": rf"{_EMAIL_WORD}(\.{_EMAIL_WORD})*@({_HOSTNAME}|\[{_IPV4}\])",
    "ipv4": _IPV4,
    "ipv6": _IPV6,
    "uuid": f"{_HEX}{{8}}(-{_HEX}{{4}}){{3}}-{_HEX}{{12}}",
    "uri": rf"[A-Za-z][A-Za-z0-9+.-]*:{_URI_PATH}(\?{_QUERY_OR_FRAGMENT})?(#{_QUERY_OR_FRAGMENT})?",
}
"""The expression that a whole string must match, by the name of its format."""
