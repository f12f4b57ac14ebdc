from trilogue.gateway import Gateway

__all__ = ["Gateway"]
