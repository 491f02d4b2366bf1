"""The node's main loop (the driver). It feeds events to the consensus engine and
performs the actions that the engine requests.
"""
