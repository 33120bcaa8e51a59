"""One deployment of real processes, which is operated and observed as a team would.

``datacenters`` and ``workloads`` build a ``world.Deployment``. ``changes``, ``outages``
and ``maintenance`` have the operations, and ``convergence``, ``harm`` and ``truth``
the observers. ``sequences`` generates and shortens what ``runner`` runs.
"""
