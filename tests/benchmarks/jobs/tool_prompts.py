"""Three tools, and questions that each call for one of them. They are model-written."""


def _define_tool(name: str, description: str, *parameters: str) -> dict[str, object]:
    properties = {parameter: {"type": "string"} for parameter in parameters}
    schema = {"type": "object", "properties": properties, "required": list(parameters)}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": schema}}


TOOLS = (
    _define_tool("get_forecast", "Return the weather forecast.", "city", "day"),
    _define_tool("find_trains", "List the trains between two cities.", "origin", "destination"),
    _define_tool("send_message", "Send a text message.", "recipient", "text"),
)
QUESTIONS = (
    "What is the weather forecast for Lisbon on Friday?",
    "Find me a train from Vienna to Prague.",
    "Send Amara a message that the meeting starts at ten.",
    "Get the forecast for Nairobi on Sunday.",
    "Which trains go from Osaka to Kyoto?",
    "Send a message to Luis: I have left the keys with the neighbour.",
    "Will it rain in Glasgow on Monday?",
    "I need a train from Lyon to Milan.",
    "Send Hana a message to thank her for the flowers.",
)
