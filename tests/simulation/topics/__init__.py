"""The profile ``topics``: publishers, an operator of subscriptions, and the checks of what subscribers get."""
