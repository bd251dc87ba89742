"""A stand-in for a model: it responds with the sum of a CSV row."""


def model_fn(folder: str) -> None:
    return None


def transform_fn(model: None, body: str, content_type: str, accept: str) -> str:
    return str(sum(float(value) for value in body.split(",")))
