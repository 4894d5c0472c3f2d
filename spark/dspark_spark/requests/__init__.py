"""The schemas of request bodies, their conversion to tokens and sampling parameters, and the API's errors."""
