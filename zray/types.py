"""Re-exports ObjectRef under the path that Ray programs use for annotations."""

from zray.refs import ObjectRef

__all__ = ["ObjectRef"]
