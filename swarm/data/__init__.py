"""Text in, tokens out: sources of documents, the tokenizer, and the packed stream that training draws from.

sources/ finds the files, files/ reads their rows, text/ turns rows into samples and tokens, examples/ applies the
objective and packs sequences, and stream/ mixes them into batches. In the other direction, replies/ turns generated
tokens into thought, answer and calls.
"""
