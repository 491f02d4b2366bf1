"""`chandlery story`: a guided browser tour of the shop's architectures, each shown on
real running servers.
"""
