"""``shadowq proxy``: a local SQS endpoint that fails over between managers. docs/proxy.md has its rules."""
