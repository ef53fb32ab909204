"""Long runs of models of real sizes on home connections, as a scale model on the virtual clock."""
