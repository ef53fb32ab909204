"""Where a peer's models are stored, and how they move between peers. It deals in bytes, and imports no torch.

An *object* is named by its digest, and is stored once: a fragment's state, a fragment of the frozen base, a tokenizer
or a shared text. A *reference*, such as a checkpoint or a spare copy, lists objects. A writer takes a *lease* on its
objects, writes and syncs them, and then renames the reference into place. A lease is an empty file, so it survives a
kill. Objects that have neither a reference nor a lease are deleted.

chunks.py       the hashed chunks of an object
state_file.py   the object that holds one fragment's state
inputs.py       the objects that a run never changes: its base, its tokenizer and its text
objects.py      a folder of objects, and the leases on them
references.py   checkpoints and spare copies, which list objects
models.py       which stored model is the newest, and which is the best
garbage.py      the disk budget, and the only code that deletes weights
model_bundle.py a checkpoint with its scores, on the way to another peer
migration.py    moves the files of earlier releases into the folder of objects
server.py       answers `refs`, `manifest` and `chunk`
pull.py         asks for them, with the retries of transfer.py
"""
