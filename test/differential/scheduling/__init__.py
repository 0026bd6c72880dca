"""The input of the part `scheduler`, and the means to learn which nodes each scheduler finds feasible."""
