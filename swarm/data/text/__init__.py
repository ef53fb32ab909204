"""From the values of a row to messages, and from messages to tokens."""
