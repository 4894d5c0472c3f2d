"""Builds chat templates from the markup of their calls, reasoning and content."""

NAME = "{{ c.function.name }}"
JSON = "{{ c.function.arguments | tojson }}"


def template(call, thought=("", ""), content=("", ""), around=("", "", ""), prompt=""):
    """Build a template. `around` has the texts before, between and after the calls."""
    return (
        "{{ tools | tojson }}{% for m in messages %}{{ m.role }}:"
        f"{{% if m.reasoning_content %}}{thought[0]}{{{{ m.reasoning_content }}}}{thought[1]}{{% endif %}}"
        "{% if m.role != 'assistant' %}{{ m.content }}"
        f"{{% elif m.content %}}{content[0]}{{{{ m.content }}}}{content[1]}{{% endif %}}"
        f"{{% for c in m.tool_calls %}}{{{{ {around[0]!r} if loop.first else {around[1]!r} }}}}{call}"
        f"{{{{ {around[2]!r} if loop.last else '' }}}}{{% endfor %}}</s>{{% endfor %}}"
        f"{{% if add_generation_prompt %}}assistant:{prompt}{{% endif %}}"
    )
