import os
import sys
import traceback
from typing import NoReturn


def end_child(raised: BaseException | None) -> NoReturn:
    """Ends a forked child that has left its handler. It must neither run jobs nor shut the worker down over its parent's connections."""
    code = raised.code if isinstance(raised, SystemExit) else raised
    try:
        if raised is not None and not isinstance(code, int | None):
            traceback.print_exception(raised)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code if isinstance(code, int) else int(code is not None))
