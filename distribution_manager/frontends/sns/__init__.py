"""The SNS API, served by the SQS endpoint: see ``sqs/sibling.py``. ``api.py`` is the entrance."""
