"""Entry point for the editor with the active learning dependencies (`learning.txt`)."""

from .editor.driver import main

if __name__ == "__main__":
    main()
