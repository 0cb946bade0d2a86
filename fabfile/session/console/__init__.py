"""Provide what all commands share: the decorator, options, output and prompts."""
