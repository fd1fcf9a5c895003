"""The argparse help formatter shared by all commands."""

from __future__ import annotations

import argparse


class HelpFormatter(argparse.ArgumentDefaultsHelpFormatter):
    """Appends an option's default to its help text, unless the default is empty or already mentioned."""

    def _get_help_string(self, action: argparse.Action) -> str | None:
        no_default = (not action.default and not isinstance(action.default, int)) or action.default is False
        mentions_default = "(default" in (action.help or "")
        return action.help if no_default or mentions_default else super()._get_help_string(action)
