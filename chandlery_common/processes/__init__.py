"""Starts, monitors and stops the processes of the blockchain nodes and of the
centralized shop, and injects faults into them.

A `Component` is one blockchain node, or a group of servers that run and fail together.
A `ComponentSupervisor` restarts failed components according to a policy. The supervisor
also listens on a Unix socket (see the module `control`), through which clients monitor
components and inject faults.
"""
