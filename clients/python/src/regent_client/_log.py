import logging

log = logging.getLogger("regent_client")
