"""Where a peer's models are stored, and how they move between peers. It deals in bytes, and imports no torch.

chunks.py       the hashed chunks of an object
state_file.py   the object that holds one fragment's state
inputs.py       the objects that a run never changes: its base, its tokenizer and its text
objects.py      a folder of objects, and the leases on them
references.py   checkpoints and spare copies, which list objects
models.py       which stored model is the newest, and which is the best
garbage.py      the disk budget, and the only code that deletes weights
bundle.py       a checkpoint with its scores, on the way to another peer
migration.py    moves the files of earlier releases into the folder of objects
server.py       answers `refs`, `manifest` and `chunk`
pull.py         asks for them, with the retries of transfer.py
mailbox.py      the same objects, encrypted, at a peer that cannot read them
"""
