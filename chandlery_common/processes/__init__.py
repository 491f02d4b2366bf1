"""Process supervision for both backends: start, monitor, inject faults and stop.

A `Component` is the unit of failure: one chain node, or a group of servers that run and
fail together. A `ComponentSupervisor` restarts components according to a policy. It
also serves a control socket (`control`), through which clients monitor components and
inject faults.
"""
