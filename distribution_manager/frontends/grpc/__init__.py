"""The gRPC front end. shadowq/v1/tasks.proto is its contract; docs/design/tasks.md says why it loses nothing."""
