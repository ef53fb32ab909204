"""What commands need to invite friends to a run, to change it, and to start local peers."""
