"""What to send, as data: scenarios, their schedules, and a workload's description.

Nothing here opens a connection or runs a user's code. `harness` runs that code, and
`load` follows the schedule.
"""
